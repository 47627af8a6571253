"""A reference joiner that handles one record at a time. Actions are given in stream order."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from trilith.ingest.joiner.spec import CORRECTS

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.ingest.joiner.spec import JoinSpec, LabelSpec


@dataclass(frozen=True, slots=True)
class Impression:
    """An item shown in answer to a request."""

    request_id: str
    item: int
    event_ts_us: int


@dataclass(frozen=True, slots=True)
class Action:
    """What somebody did to it."""

    request_id: str
    item: int
    event_ts_us: int
    action: str
    value: float = 1.0


# The impression, the labels by column, and whether it corrects.
Example = tuple[Impression, tuple[tuple[str, float | None], ...], bool]


def expected(
    spec: JoinSpec, impressions: Iterable[Impression], actions: Iterable[Action]
) -> Counter[Example]:
    """All examples of these records."""
    found: Counter[Example] = Counter()
    known = dict.fromkeys(actions)
    for shown in set(impressions):
        own = [a for a in known if (a.request_id, a.item) == (shown.request_id, shown.item)]
        final = {
            label: _counting_action(shown, own, label, spec.longest_window_us)
            for label in spec.labels
        }
        if spec.policy == "fake_negatives":
            found[shown, _columns(dict.fromkeys(spec.labels), spec.labels), False] += 1
            for label, chosen in final.items():
                if chosen is not None:
                    found[shown, _columns(final, [label]), True] += 1
            continue
        assert spec.write_delay_us is not None
        first = {
            label: _counting_action(shown, own, label, spec.write_delay_us) for label in spec.labels
        }
        found[shown, _columns(first, spec.labels), False] += 1
        changed = [label for label in spec.labels if first[label] != final[label]]
        if spec.policy == "two_windows" and changed:
            found[shown, _columns(final, changed), True] += 1
    return found


def _counting_action(
    shown: Impression, actions: Sequence[Action], label: LabelSpec, within_us: int
) -> tuple[float, int] | None:
    """Value and delay of the action that counts."""
    window_us = min(label.window_us, within_us)
    found = [
        (a.value, a.event_ts_us - shown.event_ts_us)
        for a in actions
        if a.action == label.action and a.event_ts_us - shown.event_ts_us <= window_us
    ]
    if not found:
        return None
    found.sort(key=lambda pair: pair[1])
    value, delay_us = found[-1 if label.keep == "last" else 0]
    if label.keep == "largest":
        value, delay_us = max(found, key=lambda pair: pair[0])
    return value, max(0, delay_us)


def _columns(
    chosen: dict[LabelSpec, Any], reported: Iterable[LabelSpec]
) -> tuple[tuple[str, float | None], ...]:
    columns: dict[str, float | None] = {}
    for label, found in chosen.items():
        value, delay_us = found or (None, None)
        if label.keep == "occurred":
            value = float(value is not None)
        columns[label.name] = value if label in reported else None
        if label.delay:
            columns[f"{label.name}_delay_us"] = delay_us if label in reported else None
    return tuple(columns.items())


def examples_in(
    spec: JoinSpec, batches: Iterable[pa.RecordBatch], *, one_by_one: bool = True
) -> Counter[Example]:
    """The examples that a joiner wrote. one_by_one: a correction of several labels as one of each."""
    names = [column for label in spec.labels for column in label.columns]
    found: Counter[Example] = Counter()
    for batch in batches:
        for row in batch.to_pylist():
            shown = Impression(row["request_id"], row["item"], row["event_ts_us"])
            labels = {name: None if row[name] is None else float(row[name]) for name in names}
            corrects = bool(row.get(CORRECTS, False))
            if not corrects or spec.policy != "fake_negatives" or not one_by_one:
                found[shown, tuple(labels.items()), corrects] += 1
                continue
            for label in spec.labels:
                if labels[label.name] is not None:
                    own = {name: labels[name] if name in label.columns else None for name in names}
                    found[shown, tuple(own.items()), True] += 1
    return found


def records(found: Sequence[Impression] | Sequence[Action]) -> pa.RecordBatch | None:
    """Records as the joiner is given them."""
    if not found:
        return None
    names = found[0].__slots__
    return pa.record_batch({name: [getattr(event, name) for event in found] for name in names})
