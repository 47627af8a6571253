"""The text of an id as a row of floats, and back."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    import numpy.typing as npt

    from trilith.ps.arrays import F32, Bool

# Three bytes fit into a float32 as a whole number, which no check for finite values takes offence at.
NAMES_WIDTH = 16
_FLOAT_BYTES = 3
# Of UTF-8; what is longer is cut off.
NAME_BYTES = NAMES_WIDTH * _FLOAT_BYTES
_CUT = "…"


def encoded_names(texts: npt.NDArray[np.bytes_]) -> F32:
    """Texts, S48[n] of UTF-8, as rows of the table: float32[n, width]."""
    whole = texts.view(np.uint8).reshape(len(texts), NAMES_WIDTH, _FLOAT_BYTES).astype(np.uint32)
    packed: F32 = (whole[:, :, 0] | whole[:, :, 1] << 8 | whole[:, :, 2] << 16).astype(np.float32)
    return packed


def are_cut(rows: F32) -> Bool:
    """Which rows, float32[n, width], are full, so that their texts may have been longer."""
    return rows[:, -1] >= 1 << 16


def decoded_names(rows: F32) -> list[str]:
    """The texts of rows, float32[n, width], with an ellipsis if they were cut off."""
    words = rows.astype(np.uint32)
    raw = np.stack([words >> shift & 0xFF for shift in (0, 8, 16)], axis=2).astype(np.uint8)
    found: list[bytes] = raw.reshape(len(rows), NAME_BYTES).view(f"S{NAME_BYTES}")[:, 0].tolist()
    return [
        text.decode(errors="ignore") + (_CUT if len(text) == NAME_BYTES else "") for text in found
    ]
