"""Keep an actor's large constructor arguments in the actor's own record, so that Ray can always restart it.

Ray moves an argument of over 100 KB to its object store, where it is lost when the actor's creator exits. Smaller
arguments stay in the head's record of the actor, up to 10 MiB in all. Large arguments are therefore split into chunks.
"""

from __future__ import annotations

import pickle
import zlib
from functools import cache
from typing import Any

# This leaves room for the header that Ray adds to each argument.
_CHUNK_BYTES = 90_000


def inline_arguments(actor: type, args: tuple[Any, ...]) -> tuple[type, tuple[Any, ...]]:
    """Return a class and arguments that create the same actor, but of which no argument is large."""
    from ray import cloudpickle

    pickled = cloudpickle.dumps(args)
    if len(pickled) <= _CHUNK_BYTES:
        return actor, args

    packed = zlib.compress(pickled)
    starts = range(0, len(packed), _CHUNK_BYTES)
    return _taking_chunks(actor), tuple(packed[start : start + _CHUNK_BYTES] for start in starts)


@cache
def _taking_chunks(actor: type) -> type:
    class Unpacking(actor):  # type: ignore[misc]
        def __init__(self, *chunks: bytes) -> None:
            args = pickle.loads(zlib.decompress(b"".join(chunks)))  # noqa: S301  # from inline_arguments()
            super().__init__(*args)

    Unpacking.__name__ = Unpacking.__qualname__ = actor.__name__
    return Unpacking
