"""Read and write call metadata: bearer tokens, retry hints and status messages."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, NoReturn

if TYPE_CHECKING:
    import grpc

_TOKEN_KEY = "authorization"  # noqa: S105  # the header's name
_TOKEN_SCHEME = "Bearer "  # noqa: S105
# The trailer of a rejected call that holds the milliseconds to wait before a retry.
RETRY_KEY: Final = "grpc-retry-pushback-ms"
# The limits on a status message, in characters and in bytes after percent-encoding.
_LONGEST_MESSAGE = 1_000
_LONGEST_ENCODED = 2_000


def bearer_metadata(token: str) -> tuple[tuple[str, str], ...]:
    """Return the gRPC metadata that carries a bearer token."""
    return ((_TOKEN_KEY, _TOKEN_SCHEME + token),)


def bearer_token(metadata: tuple[tuple[str, str | bytes], ...]) -> bytes:
    """Return the token of a call, or b"". The prefix "Bearer" is optional and case-insensitive (RFC 9110, 11.1)."""
    sent = dict(metadata).get(_TOKEN_KEY, "")
    bearer = (sent.encode() if isinstance(sent, str) else sent).strip()
    scheme, _, token = bearer.partition(b" ")
    return token.strip() if scheme.lower() == _TOKEN_SCHEME.strip().lower().encode() else bearer


def retry_after_trailer(after_s: float) -> tuple[tuple[str, str], ...]:
    """Return the trailer that tells a rejected client when to retry."""
    return ((RETRY_KEY, str(math.ceil(after_s * 1_000))),)


def abort_call(
    context: grpc.ServicerContext, code: grpc.StatusCode, message: str, retry_s: float | None = None
) -> NoReturn:
    """End a call with an error status. `retry_s` tells the client when to retry."""
    if retry_s is not None:
        context.set_trailing_metadata(retry_after_trailer(retry_s))
    context.abort(code, truncate_error(message))


def truncate_error(message: str) -> str:
    """Truncate an error message so that it fits into a gRPC header after percent-encoding."""
    if len(message) <= _LONGEST_MESSAGE and _is_header_safe(message):
        return message

    size = 0
    for index, character in enumerate(message):
        # Percent-encoding takes three characters for each byte.
        size += 1 if _is_header_safe(character) else 3 * len(character.encode(errors="replace"))
        if index >= _LONGEST_MESSAGE or size > _LONGEST_ENCODED:
            message = f"{message[:index]}..."
            break
    # A header cannot hold a lone surrogate.
    return message.encode(errors="replace").decode()


def _is_header_safe(text: str) -> bool:
    """Return whether the string needs no percent-encoding in a header."""
    return text.isascii() and text.isprintable() and "%" not in text
