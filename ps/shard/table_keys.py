"""Resolve the keys of pulls and pushes, which are the names of tables with optional suffixes (ps.messages)."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, NamedTuple, NoReturn

import numpy as np

from trilith.base.errors import UnknownTableError
from trilith.ps.messages import HAS_ROW, WITH_STATE

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, U64
    from trilith.ps.table import Table


class PushTarget(NamedTuple):
    """The table of a key in Push.rows, and whether the rows come with their optimizer state."""

    table: Table
    has_state: bool


class _ByKey[T](dict[str, T]):
    """A dictionary that raises UnknownTableError for a missing key."""

    def __missing__(self, key: str) -> NoReturn:
        names = sorted(name for name in self if not name.endswith((WITH_STATE, HAS_ROW)))
        raise UnknownTableError(key.removesuffix(WITH_STATE).removesuffix(HAS_ROW), names)


class TableKeys:
    """The meaning of every key for a shard's tables, so that a call needs one lookup for each of its keys.

    The dictionaries raise UnknownTableError for a missing key.

    tables: The tables by name. embeddings: The names of those that are not state tables.
    readers: The function that returns the rows for each key of a pull.
    targets: The target of each key in Push.rows.
    """

    def __init__(self, tables: Mapping[str, Table]) -> None:
        self.tables: Mapping[str, Table] = _ByKey(tables)
        self.embeddings = {name for name, table in tables.items() if not table.spec.is_state_table}
        self.readers: dict[str, Callable[[U64], F32]] = _ByKey()
        self.targets: dict[str, PushTarget] = _ByKey()
        for name, table in tables.items():
            self.readers[name] = table.pull
            self.readers[name + WITH_STATE] = table.pull_with_state
            self.readers[name + HAS_ROW] = partial(_pull_presence, table)
            self.targets[name] = PushTarget(table, has_state=False)
            self.targets[name + WITH_STATE] = PushTarget(table, has_state=True)


def _pull_presence(table: Table, fids: U64) -> F32:
    return table.contains(fids).astype(np.float32)[:, None]
