"""Remember the inputs with which a feed's Model has recommended items, in place of a server's impression log."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.columns.arrow import nullify_where, to_string_list
from trilith.model.columns.packed import pack_column
from trilith.model.columns.values import as_strings

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32
    from trilith.model.columns.arrow import Column

# About 30 MB. An impression that is forgotten trains on the inputs that its request would have now.
_MOST_ITEMS = 100_000


class _Response(NamedTuple):
    items: Sequence[str]
    inputs: F32  # one row per item


class ServedInputs:
    """The inputs of the latest responses, by request ID. `column` is the name of their packed column."""

    def __init__(self, column: str, width: int) -> None:
        self.column = column
        self._width = width
        self._items = 0
        self._requests: OrderedDict[str, _Response] = OrderedDict()

    def __bool__(self) -> bool:
        return bool(self._requests)

    def add(self, request_id: str, items: Sequence[str], inputs: F32) -> None:
        """Remember a response, and forget the oldest ones beyond the limit."""
        replaced = self._requests.pop(request_id, None)
        if replaced is not None:
            self._items -= len(replaced.items)
        self._requests[request_id] = _Response(items, inputs)
        self._items += len(items)

        while self._items > _MOST_ITEMS:
            _, oldest = self._requests.popitem(last=False)
            self._items -= len(oldest.items)

    def lookup(self, request_ids: Column, items: Column) -> Column:
        """Return the packed inputs of some records, with null for those that match no response."""
        values = np.zeros((len(items), self._width), np.float32)
        is_lacking = np.ones(len(items), np.bool_)
        pairs = zip(
            to_string_list(as_strings(request_ids)[0]),
            to_string_list(as_strings(items)[0]),
            strict=True,
        )
        for row, (request_id, item) in enumerate(pairs):
            response = self._requests.get(request_id or "")
            if response is not None and item in response.items:
                values[row] = response.inputs[response.items.index(item)]
                is_lacking[row] = False
        return nullify_where(pack_column(values), is_lacking)
