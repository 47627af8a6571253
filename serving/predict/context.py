"""The context of a Recommend request as Python values, and its conversion to Arrow columns."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.serving.predict.inputs import build_column, list_column
from trilith.serving.predict.query import (
    PLURALS,
    Query,
    check_column_count,
    ensure_fields,
    event_time,
    no_value_error,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.model.columns.arrow import Column
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.predict.query import QueryRules


class Context(NamedTuple):
    """A validated context, and the items that are shown for it. See Query for the fields that both have.

    values: A scalar or a list for each column. kinds: The field of Value in which each was sent.
    item, items: The column of the items, and their original IDs in display order.
    """

    values: Mapping[str, Any]
    kinds: Mapping[str, str]
    rules: QueryRules
    event_ts_us: int
    histories: Mapping[str, Sequence[str]]
    session: tuple[str, ...] = ()
    guest: str = ""
    item: str = ""
    items: Sequence[str] = ()

    @property
    def size(self) -> int:
        return len(self.items)

    def sizes(self) -> tuple[int, int]:
        """Return the approximate number of bytes in the context, and in all items."""
        return sum(map(_count_bytes, self.values.values())), len("".join(self.items).encode())

    def with_value(self, column: str, text: str) -> Context:
        return self._replace(
            values={**self.values, column: text}, kinds={**self.kinds, column: "string"}
        )

    def with_items(self, column: str, names: Sequence[str]) -> Context:
        return self._replace(item=column, items=names)

    def to_query(self) -> Query:
        """Return the query that scores the items, or the context alone if there are none."""
        # Without items, a placeholder column gives the query one candidate that has no values.
        items = {self.item: pa.array(self.items)} if self.items else {"\0": pa.nulls(1)}
        query = Query(
            pa.RecordBatch.from_pydict(items),
            pa.RecordBatch.from_pydict(contexts_to_columns([self])),
            self.event_ts_us,
            self.rules.max_ids,
            histories=self.histories,
            session=self.session,
            guest=self.guest,
        )
        return ensure_fields(query, self.rules.fields)


def read_context(request: pb.RecommendRequest, rules: QueryRules, now_us: int) -> Context:
    """Return a request's context. It is validated as in read_query(), and raises the same errors."""
    messages = request.context
    check_column_count(len(messages))

    values = {}
    kinds = {}
    histories = {}
    for name in sorted(messages):
        if not rules.accepts_column(name, ignore_unknown=request.ignore_unknown_features):
            continue
        message = messages[name]
        if (kind := message.WhichOneof("kind")) is None:
            raise no_value_error(name)

        # PLURALS maps each kind of list to the kind of its elements.
        value = getattr(message, kind).values[:] if kind in PLURALS else getattr(message, kind)
        if name in rules.histories and name not in rules.fields:
            histories[name] = rules.history_items(name, value if kind in PLURALS else [value])
        else:
            values[name] = value
            kinds[name] = kind
    return Context(values, kinds, rules, event_time(request, now_us), histories)


def contexts_to_columns(contexts: Sequence[Context]) -> dict[str, Column]:
    """Return columns with a row for each context. The contexts must have the same `kinds`."""
    columns = {}
    for name, kind in contexts[0].kinds.items():
        values = [context.values[name] for context in contexts]
        if kind in PLURALS:
            flat = build_column(PLURALS[kind], [value for row in values for value in row])
            columns[name] = list_column(name, flat, np.array([*map(len, values)]))
        else:
            columns[name] = build_column(kind, values)
    return columns


def _count_bytes(value: object) -> int:
    """Return a value's size in Arrow, in which a string has a 4-byte offset and a number takes 8 bytes."""
    if isinstance(value, list):
        return sum(map(_count_bytes, value))
    return 4 + len(value.encode()) if isinstance(value, str) else 8
