"""Encodings of serving weights: how far from the float32 they may be, and what they never lose."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.serving.blocks import fids
from trilith.ps.optimizers import Sgd
from trilith.ps.table import TableSpec
from trilith.serving.replica.encoding import Encoding
from trilith.serving.replica.row_store import TableStore

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.ps.table.spec import ServedAs

ENCODINGS: tuple[ServedAs, ...] = ("float32", "float16", "int8", "q2.13")


def served_weights(weights: F32, served_as: ServedAs, seen_s: int = 0) -> F32:
    """What is read of rows with these weights."""
    spec = TableSpec("rows", weights.shape[1], Sgd(), capacity_rows=len(weights))
    store = TableStore(replace(spec, served_as=served_as), seed=0)
    fids = np.arange(len(weights), dtype=np.uint64)
    store.upsert(fids, weights, np.full(len(weights), seen_s, dtype=np.uint32))
    return store.read(fids)[0]


@pytest.mark.parametrize("width", [1, 6, 17])
def test_quantization_error_is_at_most_one_step(width: int) -> None:
    weights = np.random.default_rng(1).normal(size=(500, width)).astype(np.float32)
    weights[0] = 0
    np.testing.assert_array_equal(served_weights(weights, "float32"), weights)
    np.testing.assert_array_equal(
        served_weights(weights, "float16"), weights.astype(np.float16).astype(np.float32)
    )
    largest = np.abs(weights).max(axis=1, keepdims=True)
    assert (np.abs(served_weights(weights, "int8") - weights) <= largest / 250).all()
    small = np.clip(weights, -3.9, 3.9)
    assert (np.abs(served_weights(small, "q2.13") - small) < 2.0**-13).all()


def test_stochastic_rounding_is_unbiased() -> None:
    weights = np.full((20_000, 1), 0.3 * 2.0**-13, dtype=np.float32)
    found = served_weights(weights, "q2.13")
    assert set(np.unique(found)) == {0.0, 2.0**-13}
    # Five standard deviations of the mean of 20,000 draws.
    assert abs(found.mean() * 2.0**13 - 0.3) < 5 * np.sqrt(0.21 / 20_000)
    np.testing.assert_array_equal(found, served_weights(weights, "q2.13"))
    assert (found != served_weights(weights, "q2.13", seen_s=1)).any()


@pytest.mark.parametrize("served_as", ENCODINGS)
def test_nan_weight_is_not_encoded_as_a_finite_number(served_as: ServedAs) -> None:
    weights = np.array([[1, np.nan, 2], [1, 2, 3]], dtype=np.float32)
    found = served_weights(weights, served_as)
    assert np.isnan(found[0, 1])
    np.testing.assert_allclose(found[1], [1, 2, 3], atol=0.02)


def test_out_of_range_weights_saturate() -> None:
    weights = np.array([[1e9, -1e9]], dtype=np.float32)
    assert served_weights(weights, "float16").tolist() == [[65_504, -65_504]]
    assert served_weights(weights, "q2.13").tolist() == [[32_767 / 8_192, -32_767 / 8_192]]


def test_every_encoding_of_the_job_file_has_a_code() -> None:
    assert [Encoding(name).code for name in ENCODINGS] == [0, 1, 2, 3]


def test_stochastic_rounding_is_identical_across_replicas_and_releases():
    def uniform_of(fid, seen_s, column):
        """Compute the finalizer of SplitMix64, without its last step."""
        golden, mask = 0x9E3779B97F4A7C15, 2**64 - 1
        mixed = (fid ^ seen_s * golden) + (column + 1) * golden & mask
        mixed = (mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9 & mask
        return ((mixed ^ mixed >> 27) * 0x94D049BB133111EB & mask) / 2**64

    ids, weights = range(0, 2**64, 2**58 + 12_345), np.full((64, 2), 0.5 * 2.0**-13, np.float32)
    steps = Encoding.Q2_13.encode(weights, fids(*ids), np.full(64, 7, np.uint32)).view(np.int16)
    assert steps.tolist() == [
        [uniform_of(fid, 7, column) >= 0.5 for column in range(2)] for fid in ids
    ]


def test_encoded_weights_use_their_whole_range():
    def encoded(encoding, *weights):
        return encoding.encode(np.array([weights], np.float32), fids(1), np.zeros(1, np.uint32))

    assert encoded(Encoding.Q2_13, -9, 9, np.nan, 1).view(np.int16).tolist() == [
        [-32_767, 32_767, -32_768, 8_192]
    ]
    for weights, scale, steps in (
        ((127, -63.4), 1, [127, -63]),
        ((127.01, 0), 1 + 2**-7, [126, 0]),
        ((0, 0), 0, [0, 0]),
        ((np.inf, 5), np.inf, [0, 0]),
    ):
        words = encoded(Encoding.INT8, *weights)
        assert ((words << 16).view(np.float32).item(), words.view(np.int8)[0, 2:].tolist()) == (
            scale,
            steps,
        )
