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

# The columns of `rules`.
_COLUMN, _SALT, _IGNORED_BITS = range(3)


@with_signature(matrices="numbers rules edges codes members out")
@kernel
def write_pair_keys(
    numbers: F32, rules: I64, edges: F32, codes: U64, members: I64, prefixes: U64, out: U64
) -> None:
    """Hash pairs of codes into `out` (uint64[n, k]). A code is a feature ID, or stands for a number's bucket.

    codes: uint64[n, c]. The first m columns are written here.
    members: int64[k, 2], columns of `codes`.
    rules: int64[m, 3], a column of `numbers`, a salt, and the low bits of a float32 that a bucket ignores.
    edges: float32[m, any], the boundaries of buckets that ignore no bits, padded with NaN.
    """
    for i in range(len(out)):
        for rule in range(len(rules)):
            x = np.float32(numbers[i, rules[rule, _COLUMN]] + np.float32(0))  # -0 becomes 0
            bucket = 0
            if math.isnan(x):
                bucket = _MISSING_BUCKET
            elif rules[rule, _IGNORED_BITS]:
                bucket = int(np.int64(np.float32(x).view(np.uint32))) >> rules[rule, _IGNORED_BITS]
            else:
                for edge in range(edges.shape[1]):
                    bucket += x >= edges[rule, edge]
            codes[i, rule] = rules[rule, _SALT] + bucket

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
    amounts: float32[n, width], each example as a row, or empty to count nothing.
    added: Gets only these amounts.
    out: float32[n, any]. From column `first` on, NaN is replaced with three inputs per label and further key.
    prior: If not 0, the second input is instead whether the key was seen, and the third is its log odds with a prior
        of this many examples at the global rate.

    A row holds the number of examples, and then each label's total weight and positive weight. With a key's
    positives p and negatives q in units of the mean sample weight, and the global rate r, the three inputs are:

        log((p + r) / (q + 1 - r)) - log(r / (1 - r)), the key's smoothed log odds relative to the global ones
        whether p > 0
        whether q > 0
    """
    # The casts to uint64 spare numba its check for negative indexes.
    width = rows.shape[1]
    keys = places.shape[1]
    for slate in range(len(slates) - 1):
        for i in range(slates[slate], slates[slate + 1]):
            key_rows = places[i]
            inputs = out[i]
            next_rows = places[min(i + 1, len(places) - 1)]
            for key in range(keys):
                prefetch_line(rows, next_rows[key] * width)
                prefetch_line(added, next_rows[key] * width)

            global_row = key_rows[0]
            column = np.uint64(first)
            for label_at in range(1, width, 2):
                examples = rows[global_row, 0]
                weight = rows[global_row, label_at]
                mean_weight = weight / examples if weight > 0 else 1.0
                # The global rate starts from one imaginary example that is half positive, so it is never 0 or 1.
                positive_weight = min(rows[global_row, label_at + 1], weight)
                rate = (positive_weight / mean_weight + 0.5) / (weight / mean_weight + 1)

                for key in range(1, keys):
                    row = rows[np.uint64(key_rows[np.uint64(key)])]
                    seen: float = np.float64(row[label_at])
                    positives: float = np.float64(row[label_at + 1])
                    if mean_weight != 1:
                        seen = seen / mean_weight
                        positives = positives / mean_weight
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
                    column += _ONE + _TWO  # three inputs per key

        # Count the slate only now, so that no input contains a label of its own slate.
        for i in range(slates[slate], min(slates[slate + 1], len(amounts))):
            for word in range(width):
                amount = amounts[i, word]
                for key in range(keys if amount != 0 else 0):
                    place = np.uint64(places[i, key])
                    rows[place, word] += amount
                    added[place, word] += amount
