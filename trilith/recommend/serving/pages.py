"""Page tokens. A token lists the items of all earlier pages, so any replica can leave them out without state."""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh32_digest

from trilith.model.fids import IDENTITY_BITS
from trilith.serving.errors import BadRequestError

if TYPE_CHECKING:
    from trilith.base.arrays import I64

# A token is the base64 of a checksum, followed by the low bytes of each item's identity.
_CHECK_BYTES = 3
_ITEM_BYTES = IDENTITY_BITS // 8


def encode_page_token(items: I64) -> str:
    """Return the URL-safe token of the page that follows the items with these identities."""
    body = items.astype("<i8").view(np.uint8).reshape(-1, 8)[:, :_ITEM_BYTES].tobytes()
    return base64.urlsafe_b64encode(xxh32_digest(body)[:_CHECK_BYTES] + body).decode()


def decode_page_token(token: str, most: int) -> I64:
    """Return the identities in a token, or none for "". Raises BadRequestError."""
    if not token:
        return np.empty(0, np.int64)

    try:
        decoded = base64.urlsafe_b64decode(token)
    except ValueError:
        decoded = b""
    check = decoded[:_CHECK_BYTES]
    body = decoded[_CHECK_BYTES:]
    if len(body) % _ITEM_BYTES or check != xxh32_digest(body)[:_CHECK_BYTES]:
        raise BadRequestError(
            "page is not a page token; send the next_page of the previous response unchanged"
        )

    count = len(body) // _ITEM_BYTES
    if count > most:
        raise BadRequestError(
            f"the earlier pages have {count:,} items, but this server's limit is {most:,} "
            "(serve.max_candidates); start again without page"
        )

    words = np.zeros((count, 8), np.uint8)
    words[:, :_ITEM_BYTES] = np.frombuffer(body, np.uint8).reshape(count, _ITEM_BYTES)
    return words.view("<i8").reshape(-1)
