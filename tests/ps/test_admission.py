"""Admission: which fids get a row, by the policy of their slot."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.ps.admission_filters import add, admit, counting_filter
from tests.ps.fids import fids_of
from trilith.base.errors import SpecError
from trilith.base.jit.decorators import kernel
from trilith.ps.admission import (
    Admission,
    AdmissionFilter,
    AdmitAfter,
    AdmitAll,
    AdmitWithProbability,
)
from trilith.ps.kernels.admit import has_admission_policy, poisson_admits

if TYPE_CHECKING:
    from trilith.base.arrays import Bool


@pytest.mark.parametrize("occurrences", [2, 3, 15, 16, 255, 256, 1000, 65_535])
def test_a_fid_is_admitted_at_exactly_its_nth_occurrence(occurrences: int) -> None:
    """Few fids; thresholds on both sides of what a byte holds, and the largest there is."""
    admission = counting_filter(occurrences)
    for number in range(3):
        admitted = admit(admission, fids_of([number] * occurrences))
        assert not admitted[:-1].any()
        assert admitted[-1]


def test_slots_without_count_based_admission_have_no_count() -> None:
    admission = AdmissionFilter(
        {1: AdmitAfter(1), 2: AdmitWithProbability(0.5), 3: AdmitAfter(2), 4: AdmitAll()}
    )
    add(admission, fids_of([7], slot=3))
    found = [admission.estimate_count(int(fids_of([7], slot=slot)[0])) for slot in range(6)]
    assert found == [None, None, None, 1, None, None]
    assert AdmissionFilter({}).estimate_count(7) is None


def test_each_occurrence_within_a_batch_is_counted() -> None:
    admission = counting_filter(5)
    assert not admit(admission, fids_of([1]), count=4).any()
    assert admit(admission, fids_of([1]), count=1).all()
    assert admit(admission, fids_of([2]), count=4_000_000_000).all()


def test_single_occurrence_fids_are_rarely_admitted() -> None:
    admission = counting_filter(2, remembered_fids=10_000)
    assert admit(admission, fids_of(range(10_000))).mean() < 0.02
    assert admit(admission, fids_of(range(10_000))).all()


@kernel
def draw_each(
    seed: np.uint64,
    fids: np.ndarray,
    salt: np.uint64,
    count: np.int64,
    probability: np.float64,
    drawn: np.ndarray,
) -> None:
    for i in range(fids.shape[0]):
        drawn[i] = poisson_admits(seed, fids[i], salt, count, probability)


def draw(
    probability: float, count: int = 1, salt: int = 0, seed: int = 1, n: int = 100_000
) -> Bool:
    drawn = np.zeros(n, np.bool_)
    draw_each(
        np.uint64(seed),
        fids_of(range(n)),
        np.uint64(salt),
        np.int64(count),
        np.float64(probability),
        drawn,
    )
    return drawn


@pytest.mark.parametrize("probability", [0.001, 0.1, 0.5, 0.99])
@pytest.mark.parametrize("count", [1, 2, 7])
def test_poisson_admission_matches_its_configured_probability(
    probability: float, count: int
) -> None:
    expected = 1 - (1 - probability) ** count
    error = 5 * (expected * (1 - expected) / 100_000) ** 0.5
    assert abs(draw(probability, count).mean() - expected) <= error


def test_poisson_admission_depends_only_on_seed_fid_and_salt() -> None:
    first = draw(0.3)
    assert np.array_equal(first, draw(0.3))
    for other in (draw(0.3, salt=1), draw(0.3, seed=2)):
        agreement = (first == other).mean()
        assert abs(agreement - 0.58) < 0.01  # 0.3^2 + 0.7^2: independent


def test_poisson_admission_is_monotonic_in_occurrences() -> None:
    assert not (draw(0.3, count=1) & ~draw(0.3, count=2)).any()


def test_every_slot_follows_its_own_policy() -> None:
    slots: dict[int, Admission] = {
        1: AdmitAfter(2),
        2: AdmitWithProbability(0.25),
        65_535: AdmitAfter(3),
        4: AdmitAll(),
        5: AdmitWithProbability(1.0),
        6: AdmitAfter(1),
    }
    admission = AdmissionFilter(slots, seed=2**64 - 1)
    shares = {
        slot: [admit(admission, fids_of(range(1_000), slot), salt=i).mean() for i in range(3)]
        for slot in (*slots, 7)
    }
    for slot in (4, 5, 6, 7):
        assert shares[slot] == [1.0, 1.0, 1.0]
    assert shares[1][0] < 0.01
    assert shares[1][1] == 1.0
    assert shares[65_535][1] < 0.01
    assert shares[65_535][2] == 1.0
    assert all(0.2 < share < 0.3 for share in shares[2])


@kernel
def slots_with_admission(fids: np.ndarray, slot_policy: np.ndarray, found: np.ndarray) -> None:
    for i in range(fids.shape[0]):
        found[i] = has_admission_policy(fids[i], slot_policy)


def test_admission_is_enabled_only_for_slots_that_can_reject_fids() -> None:
    admission = AdmissionFilter(
        {0: AdmitAll(), 1: AdmitAfter(2), 2: AdmitAfter(1), 3: AdmitWithProbability(0.5)}
    )
    fids = np.array([slot << 48 | 9 for slot in (0, 1, 2, 3, 65_535)], np.uint64)
    found = np.zeros(5, np.bool_)
    slots_with_admission(fids, admission.kernel_arrays[0], found)
    assert found.tolist() == [False, True, False, True, False]


@pytest.mark.parametrize("occurrences", [0, -1, 65_536])
def test_a_threshold_that_can_never_be_met_is_rejected(occurrences: int) -> None:
    with pytest.raises(SpecError, match="between 1 and 65,535"):
        AdmitAfter(occurrences)


@pytest.mark.parametrize("probability", [0.0, -0.1, 1.1, float("nan"), 1e-300])
def test_a_probability_that_can_never_admit_is_rejected(probability: float) -> None:
    with pytest.raises(SpecError, match="above 0"):
        AdmitWithProbability(probability)


def test_invalid_filter_settings_are_rejected() -> None:
    with pytest.raises(SpecError, match="slot"):
        AdmissionFilter({65_536: AdmitAll()})
    with pytest.raises(SpecError, match="remembered_fids"):
        AdmissionFilter({}, remembered_fids=0)
    with pytest.raises(SpecError, match="window_s"):
        AdmissionFilter({}, window_s=1)
    with pytest.raises(SpecError, match="different"):
        AdmissionFilter({slot: AdmitAfter(slot + 2) for slot in range(300)})
