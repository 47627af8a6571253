"""What was counted of ids, as people read it. Loads no kernels."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.units import format_duration

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64, I64
    from trilith.ps.features import Features

# The same as in ps.kernels.tallies; a test compares the two.
TICK_S, LAST, FIRST, TIMES = 2, 0, 1, 3
PART_BITS, FRACTION_BITS, COUNT_PARTS, PARTS = 30, 40, 2, 6
_TALLY = re.compile(r"tally of (\d+) over ([\d, ]+) s(?: with sums of (.*))?")
_MEASURES = frozenset({"count", "rate", "age", "since", "mean"})
_UNITS = ((86_400, "d"), (3_600, "h"), (60, "min"), (1, "s"))


@dataclass(frozen=True, slots=True)
class CountedIds:
    """What rows of the table say at one moment. windows_s: of event time. outcomes: that an id was seen, then its labels.

    numbers: columns of which there are means. first_s: int64[n]; last_s: int64[n, outcomes], of each; -1: never. counts:
    float64[n, windows, outcomes]. means: float64[n, windows, numbers]; NaN: there was none.
    """

    windows_s: tuple[int, ...]
    outcomes: tuple[str, ...]
    numbers: tuple[str, ...]
    first_s: I64
    last_s: I64
    counts: F64
    means: F64

    def in_words(self, row: int, now_s: int) -> str:
        """One id: each outcome by window, then its age."""
        parts = []
        for outcome, name in enumerate(self.outcomes):
            each = (
                f"{round(count):,} in {format_duration(window_s)}"
                for count, window_s in zip(
                    self.counts[row, :, outcome].tolist(), self.windows_s, strict=True
                )
            )
            parts.append(f"{name} {', '.join(each)}")
        for column, name in enumerate(self.numbers):
            means = zip(self.means[row, :, column].tolist(), self.windows_s, strict=True)
            known = [f"{mean:.4g} in {format_duration(s)}" for mean, s in means if mean == mean]
            parts.append(f"mean {name} {', '.join(known) or 'not known'}")
        first, last = int(self.first_s[row]), int(self.last_s[row, 0])
        parts.append(f"first seen {_span(now_s - first)} ago, last {_span(now_s - last)} ago")
        return "; ".join(parts)


def tally_settings(optimizer: str) -> tuple[int, tuple[int, ...], tuple[str, ...]]:
    """How many outcomes a table counts, its windows, and the columns that it adds up, by the name of what moves its rows
    (ps.statistics.Tally).
    """
    found = _TALLY.match(optimizer)
    assert found is not None  # noqa: S101  # Tally.name
    numbers = tuple(json.loads(found[3] or "[]"))
    return int(found[1]), tuple(map(int, found[2].split(", "))), numbers


def counts_end(optimizer: str) -> int:
    """Return the word of a row at which its counts end. optimizer: see tally_settings()."""
    outcomes, windows_s, numbers = tally_settings(optimizer)
    return TIMES + outcomes + 2 + 2 * len(windows_s) * (outcomes + PARTS * len(numbers))


def counted_ids(rows: F32, optimizer: str, features: Features | None, now_s: int) -> CountedIds:
    """Read rows, float32[n, width], as of a moment. optimizer: see tally_settings(). features: that the store knows."""
    n_outcomes, windows_s, numbers = tally_settings(optimizer)
    words = np.ascontiguousarray(rows, np.float32).view(np.uint32).astype(np.int64)
    at = TIMES + n_outcomes + 2
    pairs = n_outcomes + PARTS * len(numbers)
    cells = words[:, at : counts_end(optimizer)].reshape(len(words), len(windows_s), pairs, 2)
    last = words[:, LAST, np.newaxis]
    panes = np.array(windows_s, np.int64) // TICK_S
    tick = np.maximum(now_s // TICK_S + 1, last)
    behind = (tick - 1) // panes - (last - 1) // panes
    left = 1.0 - (tick - 1) % panes / panes
    # What each of the two panes counts for.
    shares = np.stack(
        [
            np.where(behind == 0, 1.0, np.where(behind == 1, left, 0.0)),
            np.where(behind == 0, left, 0.0),
        ],
        axis=-1,
    )[:, :, np.newaxis]
    counts = (cells[:, :, :n_outcomes] * shares).sum(axis=-1)
    # Of the pane before, where there is one.
    first = np.where(words[:, FIRST + 1] > 0, words[:, FIRST + 1], words[:, FIRST])
    times = words[:, TIMES : TIMES + n_outcomes]
    return CountedIds(
        windows_s,
        _outcomes(features or (), n_outcomes),
        numbers,
        np.where(first > 0, (first - 1) * TICK_S, -1),
        np.where(times > 0, (times - 1) * TICK_S, -1),
        counts,
        _means(cells[:, :, n_outcomes:], shares),
    )


def _means(cells: I64, shares: F64) -> F64:
    """Means from parts of counts and sums, int64[n, windows, PARTS * numbers, 2]: see ps.kernels.tallies."""
    parts = cells.reshape(*cells.shape[:2], -1, PARTS, 2)
    sizes = 2.0 ** (PART_BITS * np.arange(PARTS))[:, np.newaxis]
    counts = (parts[..., :COUNT_PARTS, :] * sizes[:COUNT_PARTS]).sum(axis=-2)
    sums, most = parts[..., COUNT_PARTS:, :], (1 << PART_BITS) - 1
    below = sums[..., -1:, :] > most // 2
    units = (np.where(below, most - sums, sums) * sizes[: PARTS - COUNT_PARTS]).sum(axis=-2)
    units = np.where(below[..., 0, :], -1.0 - units, units)
    total, n = (units * shares).sum(axis=-1), (counts * shares).sum(axis=-1)
    return np.where(n > 0, total * 2.0**-FRACTION_BITS / np.where(n > 0, n, 1.0), np.nan)


def _outcomes(features: Features, count: int) -> tuple[str, ...]:
    """Their names, as the inputs made of them have them: "item click rate 1h rank"."""
    found = ["views"]
    for one in features:
        if one.kind != "statistic":
            continue
        *ids, last = dict(one.settings).get("ids", "").split(", ")
        is_after = last == "after"
        of = " > ".join(ids) if is_after else " & ".join([*ids, last])
        words = one.name.removeprefix(of).split(" ")
        measure = next((at for at, word in enumerate(words) if word in _MEASURES), 0)
        if words[measure] == "mean":
            continue
        outcome = " ".join(words[:measure]).strip()
        if outcome not in ("", "view", *found):
            found.append(outcome)
    labels = (f"label {number}" for number in range(len(found), count))
    return tuple([*found, *labels][:count])


def _span(seconds: int) -> str:
    """A span of time as people say it, in its largest unit."""
    whole = max(seconds, 0)
    size, unit = next(((size, unit) for size, unit in _UNITS if whole >= size), _UNITS[-1])
    return f"{whole // size} {unit}"
