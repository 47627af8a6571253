"""Kernels that find the keys of pair counts, and convert the counts to model inputs."""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, I64, U64, Int
from trilith.base.jit.decorators import kernel, with_signature
from trilith.ps.kernels.hashing import mix64
from trilith.ps.kernels.intrinsics import prefetch_line

_IDENTITY = np.uint64((1 << 48) - 1)
_MISSING_BUCKET = 1 << 32
# Rounding leaves less than this many negatives in a row that has only positives.
_ROUNDING = 1e-3
_ONE, _TWO = np.uint64(1), np.uint64(2)


@with_signature(matrices="numbers rules edges codes members out")
@kernel
def write_pair_keys(
    numbers: F32, rules: I64, edges: F32, codes: U64, members: I64, prefixes: U64, out: U64
) -> None:
    """Hash pairs of codes into `out` (uint64[n, k]). A code is a feature ID, or stands for a number's bucket.

    codes: uint64[n, c]. The first m columns are written here. members: int64[k, 2], columns of `codes`.
    rules: int64[m, 3], a column of `numbers`, a salt, and the low bits of a float32 that a bucket ignores.
    edges: float32[m, any], the boundaries of buckets that ignore no bits, padded with NaN.
    """
    for i in range(len(out)):
        for at in range(len(rules)):
            x, bucket = np.float32(numbers[i, rules[at, 0]] + np.float32(0)), 0  # -0 becomes 0
            if math.isnan(x):
                bucket = _MISSING_BUCKET
            elif rules[at, 2]:
                bucket = int(np.int64(np.float32(x).view(np.uint32))) >> rules[at, 2]
            else:
                for edge in range(edges.shape[1]):
                    bucket += x >= edges[at, edge]
            codes[i, at] = rules[at, 1] + bucket
        for key in range(len(members)):
            mixed = mix64(mix64(codes[i, members[key, 0]]) ^ codes[i, members[key, 1]])
            out[i, key] = prefixes[key] | mixed & _IDENTITY


@with_signature(matrices="places amounts rows added out")
@kernel
def read_and_count(
    places: I64,
    slates: I64,
    amounts: F32,
    rows: F32,
    added: F32,
    out: F32,
    first: Int,
    prior: float,
) -> None:
    """Write each slate's inputs from the counts before it, and then count its examples.

    places: int64[n, k], indexes of `rows` (see ps.state.label_counts). Key 0 is shared by all examples.
    amounts: float32[n, width], each example as a row, or empty to count nothing. added: Gets only these amounts.
    out: float32[n, any]. From column `first` on, NaN is replaced with three inputs per label and further key.
    prior: If not 0, the last two are whether the key was seen, and its odds with a prior of this many examples.
    """
    # Unsigned indexes need no check for negative values.
    width, keys = rows.shape[1], places.shape[1]
    for slate in range(len(slates) - 1):
        for i in range(slates[slate], slates[slate + 1]):
            own, inputs, following = places[i], out[i], places[min(i + 1, len(places) - 1)]
            for key in range(keys):
                prefetch_line(rows, following[key] * width)
                prefetch_line(added, following[key] * width)
            whole, column = own[0], np.uint64(first)
            for total in range(1, width, 2):
                examples, weight = rows[whole, 0], rows[whole, total]
                unit = weight / examples if weight > 0 else 1.0  # the mean sample weight
                rate = (min(rows[whole, total + 1], weight) / unit + 0.5) / (weight / unit + 1)
                for key in range(1, keys):
                    row = rows[np.uint64(own[np.uint64(key)])]
                    seen: float = np.float64(row[total])
                    positives: float = np.float64(row[total + 1])
                    if unit != 1:
                        seen, positives = seen / unit, positives / unit
                    positives = max(positives, 0.0)
                    negatives = max(seen - positives, 0.0)
                    if math.isnan(inputs[column]):
                        odds = (rate + positives) * (1 - rate) / ((1 - rate + negatives) * rate)
                        inputs[column + _ONE] = positives > _ROUNDING
                        inputs[column + _TWO] = negatives > _ROUNDING
                        inputs[column] = math.log(np.float32(odds))
                        if prior:
                            odds = (prior + positives / rate) / (prior + negatives / (1 - rate))
                            inputs[column + _ONE] = positives + negatives > _ROUNDING
                            inputs[column + _TWO] = math.log(np.float32(odds))
                    column += _ONE + _TWO
        for i in range(slates[slate], min(slates[slate + 1], len(amounts))):
            for word in range(width):
                amount = amounts[i, word]
                for key in range(keys if amount != 0 else 0):
                    place = np.uint64(places[i, key])
                    rows[place, word] += amount
                    added[place, word] += amount
