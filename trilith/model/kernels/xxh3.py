"""The 64-bit XXH3 hash (seed 0) of string IDs of up to 240 bytes.

This follows the xxHash 0.8 specification. The xxhash library hashes longer strings.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import inlined, out_of_line
from trilith.ps.kernels.intrinsics import folded_product, load_bytes

if TYPE_CHECKING:
    from trilith.base.arrays import U8

LONGEST = 240

# The part of XXH3's default secret that inputs of up to 240 bytes use.
_SECRET = np.frombuffer(
    bytes.fromhex(
        "b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671fcb79e64eccc0e578825ad07dccff7221"
        "b8084674f743248ee03590e6813a264c3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8"
        "a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364eac5ac8334d3ebc3c581a0fffa1363eb"
        "170ddd51b7f0da49d316552629d4689e2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e"
    ),
    np.uint8,
)


def _secret_word(at: int) -> np.uint64:
    return np.uint64(int.from_bytes(_SECRET[at : at + 8].tobytes(), "little"))


_FLIP_3 = np.uint64((int(_secret_word(0)) & 0xFFFFFFFF) ^ (int(_secret_word(0)) >> 32))
_FLIP_8 = _secret_word(8) ^ _secret_word(16)
_FLIP_16_LOW = _secret_word(24) ^ _secret_word(32)
_FLIP_16_HIGH = _secret_word(40) ^ _secret_word(48)

# Every constant is a uint64, since numba turns uint64 with a plain int into a float.
_P64_1 = np.uint64(0x9E3779B185EBCA87)
_P64_2 = np.uint64(0xC2B2AE3D27D4EB4F)
_P64_3 = np.uint64(0x165667B19E3779F9)
_PMX_1 = np.uint64(0x165667919E3779F9)
_PMX_2 = np.uint64(0x9FB21C651E98DF25)


@inlined
def xxh3_of_word(word: np.uint64) -> np.uint64:
    """Return the 64-bit XXH3 hash of the word's 8 little-endian bytes."""
    return _hash_4_to_8_bytes((word >> np.uint64(32)) | (word << np.uint64(32)), np.uint64(8))


@inlined
def _hash_4_to_8_bytes(halves: np.uint64, n: np.uint64) -> np.uint64:
    """Hash 4 to 8 bytes, given the last 4 in the low half of `halves` and the first 4 in the high half."""
    h = halves ^ _FLIP_8
    h ^= ((h << np.uint64(49)) | (h >> np.uint64(15))) ^ (
        (h << np.uint64(24)) | (h >> np.uint64(40))
    )
    h *= _PMX_2
    h ^= (h >> np.uint64(35)) + n
    h *= _PMX_2
    return h ^ (h >> np.uint64(28))


@inlined
def _avalanche(h: np.uint64) -> np.uint64:
    h ^= h >> np.uint64(37)
    h *= _PMX_1
    return h ^ (h >> np.uint64(32))


@inlined
def _mix_16_bytes(text: U8, at: int, secret_at: int) -> np.uint64:
    """Mix 16 bytes of the input with 16 bytes of XXH3's constant secret."""
    return np.uint64(
        folded_product(
            load_bytes(text, at) ^ load_bytes(_SECRET, secret_at),
            load_bytes(text, at + 8) ^ load_bytes(_SECRET, secret_at + 8),
        )
    )


@out_of_line
def _hash_17_to_240_bytes(text: U8, begin: int, end: int) -> np.uint64:
    n = end - begin
    h = np.uint64(n) * _P64_1
    if n <= 128:
        for i in range((n - 1) // 32 + 1):
            h += _mix_16_bytes(text, begin + 16 * i, 32 * i)
            h += _mix_16_bytes(text, end - 16 * (i + 1), 32 * i + 16)
        return _avalanche(h)

    # This is XXH3_len_129to240_64b. The specification sets the offsets 3 and 136 - 17 into the secret.
    for i in range(8):
        h += _mix_16_bytes(text, begin + 16 * i, 16 * i)
    h = _avalanche(h)
    for i in range(8, n // 16):
        h += _mix_16_bytes(text, begin + 16 * i, 16 * (i - 8) + 3)
    h += _mix_16_bytes(text, end - 16, 136 - 17)
    return _avalanche(h)


@inlined
def xxh3_of_text(text: U8, begin: int, end: int) -> np.uint64:
    """Return the 64-bit XXH3 hash of text[begin:end], which must have 1 to LONGEST bytes."""
    n = end - begin
    if n > 16:
        return _hash_17_to_240_bytes(text, begin, end)

    if n > 8:
        low = load_bytes(text, begin) ^ _FLIP_16_LOW
        high = load_bytes(text, end - 8) ^ _FLIP_16_HIGH
        byte_swapped = np.uint64(0)
        for i in range(8):
            byte_swapped |= ((low >> np.uint64(8 * i)) & np.uint64(0xFF)) << np.uint64(56 - 8 * i)
        return _avalanche(np.uint64(n) + byte_swapped + high + folded_product(low, high))

    if n > 3:
        first = np.uint64(0)
        last = np.uint64(0)
        for i in range(4):
            first |= np.uint64(text[begin + i]) << np.uint64(8 * i)
            last |= np.uint64(text[end - 4 + i]) << np.uint64(8 * i)
        return _hash_4_to_8_bytes(last | (first << np.uint64(32)), np.uint64(n))

    # One to three bytes are combined with their length, and mixed by the avalanche of XXH64.
    h = (
        (np.uint64(text[begin]) << np.uint64(16))
        | (np.uint64(text[begin + (n >> 1)]) << np.uint64(24))
        | np.uint64(text[end - 1])
        | (np.uint64(n) << np.uint64(8))
    )
    h ^= _FLIP_3
    h ^= h >> np.uint64(33)
    h *= _P64_2
    h ^= h >> np.uint64(29)
    h *= _P64_3
    return h ^ (h >> np.uint64(32))
