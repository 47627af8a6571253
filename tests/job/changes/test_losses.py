"""The rule that decides whether a loss has clearly risen."""

import numpy as np
import pytest

from trilith.job.changes.losses import compare_losses, pairs_in_slates

ONES = np.ones(100, np.float32)


@pytest.mark.parametrize(
    ("after", "has_risen", "is_clear"),
    [
        (ONES * 0.5, False, False),
        (ONES * 1.004, False, False),
        (ONES * 1.009, True, False),
        (ONES * 1.011, True, True),
        (np.append(ONES[1:], 9), True, False),  # one example may be chance
        (np.append(ONES[1:], np.nan), True, True),
    ],
)
def test_a_rise_is_clear_if_it_exceeds_one_percent_and_chance(after, has_risen, is_clear) -> None:
    losses = compare_losses("click", "log loss", ONES, after, ONES)
    assert (losses.has_risen, losses.has_clearly_risen) == (has_risen, is_clear)


def test_losses_are_weighted_and_skip_missing_labels() -> None:
    before = np.array([1, 3, np.nan])
    losses = compare_losses("click", "log loss", before, 2 * before, np.array([3, 1, 9]))
    assert str(losses) == "log loss of click 1.500 -> 3.000"


def test_examples_are_paired_within_their_slates_if_there_are_any() -> None:
    labels = np.array([1, 0, 0, 1])
    in_slates = pairs_in_slates(labels, np.array([7, 8, 7, 8]))
    assert {*zip(*in_slates, strict=True)} == {(0, 2), (3, 1)}

    alone = pairs_in_slates(labels, np.arange(4))
    assert {*zip(*alone, strict=True)} == {(0, 1), (0, 2), (3, 1), (3, 2)}
