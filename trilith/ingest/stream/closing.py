"""Close a stream of items as soon as its reader stops, so that its files and threads are released."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator


def close_stream(items: object) -> None:
    """Close an iterator if it has a close() method, as generators do."""
    close = getattr(items, "close", None)
    if close is not None:
        close()


def map_stream[Item, Result](
    function: Callable[[Item], Result], items: Iterable[Item]
) -> Iterator[Result]:
    """Yield `function` of each item. Unlike map(), this closes `items` if it is closed or if `function` raises."""
    try:
        for item in items:
            yield function(item)
    finally:
        close_stream(items)
