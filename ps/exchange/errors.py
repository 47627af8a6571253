"""Serialize a shard's exception, so that its client raises the same one. Only the classes in base.errors are rebuilt."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from trilith.base import errors
from trilith.base.errors import PsError

if TYPE_CHECKING:
    from collections.abc import Mapping

KINDS: Mapping[str, type[PsError]] = {
    name: kind
    for name, kind in vars(errors).items()
    if isinstance(kind, type) and issubclass(kind, PsError)
}


def serialize_error(error: PsError) -> tuple[str, bytes]:
    """Return an error's class name, and its message and attributes as a JSON object."""
    # Use the nearest class that the client can rebuild.
    kind = next(base for base in type(error).__mro__ if KINDS.get(base.__name__) is base)
    facts = json.dumps({"message": str(error), "facts": vars(error)}, default=str)
    return kind.__name__, facts.encode()


def deserialize_error(kind: str, message: str, facts: bytes | None) -> PsError:
    """Rebuild a server's exception from the class name `kind` and the JSON `facts` of serialize_error().

    If `facts` is missing or unreadable, the result has `message` and the nearest class that takes only a message.
    """
    error_class = KINDS.get(kind, PsError)
    if facts is not None:
        try:
            sent = json.loads(facts)
            # Bypass __init__, because the server has already formatted the message.
            error = error_class.__new__(error_class, str(sent["message"]))
            vars(error).update(sent["facts"])
        except LookupError, TypeError, ValueError:
            pass  # sent by another version; the message is still usable
        else:
            return error

    nearest: type[PsError] = next(base for base in error_class.__mro__ if _takes_only_message(base))
    return nearest(message)


def _takes_only_message(kind: type) -> bool:
    """Return whether an exception class inherits the built-in __init__(), and so takes only a message."""
    return not any("__init__" in vars(base) for base in kind.__mro__ if issubclass(base, PsError))
