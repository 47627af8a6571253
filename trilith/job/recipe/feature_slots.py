"""Assign each feature its position in the model and its slot (ID namespace), consistently with checkpoints.

The order in the job file applies only if the store is new or does not record feature names.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count, islice
from typing import TYPE_CHECKING

from trilith.job.schema.features import FidFeatureSection

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.job.schema.features import FeatureSection
    from trilith.ps.features import Features


@dataclass(frozen=True, slots=True)
class FeatureSlots:
    """The order of a model's features, and the slot (ID namespace) of each feature.

    `order` lists the features' indices in the job file. `slots` has one per feature, 0 for a dense input.
    """

    order: tuple[int, ...]
    slots: tuple[int, ...]


def assign_slots(sections: Sequence[FeatureSection], stored: Features | None) -> FeatureSlots:
    """Assign each feature a slot (ID namespace). `stored` lists the checkpoint's features, if there is one.

    Stored features keep their order and slots, even if they were removed and added again. New features
    follow, each in the lowest positive slot that was never used, unless the job file sets one.
    """
    if stored is None:
        by_place = tuple(
            (place + 1 if section.slot is None else section.slot)
            if isinstance(section, FidFeatureSection)
            else 0
            for place, section in enumerate(sections)
        )
        listed = [
            slot for slot, section in zip(by_place, sections, strict=True) if not section.is_added
        ]
        unused = (slot for slot in count(len(listed) + 1) if slot not in listed)
        added = islice(unused, len(sections) - len(listed))
        return FeatureSlots(tuple(range(len(sections))), (*listed, *added))
    places = {section.name: place for place, section in enumerate(sections)}
    known = {feature.name: feature for feature in stored}
    # A renamed feature has the slot of its old name, and keeps its position too.
    heirs = {
        section.slot: place
        for place, section in enumerate(sections)
        if isinstance(section, FidFeatureSection) and section.slot and section.name not in known
    }
    kept = (places.get(feature.name, heirs.get(feature.slot or 0)) for feature in stored)
    order = dict.fromkeys(place for place in (*kept, *places.values()) if place is not None)
    slots = [0] * len(sections)
    taken = {feature.slot for feature in stored}
    taken |= {section.slot for section in sections if isinstance(section, FidFeatureSection)}
    free = (slot for slot in count(1) if slot not in taken)
    for place in order:
        section = sections[place]
        if not isinstance(section, FidFeatureSection):
            continue
        before = known.get(section.name)
        slot = section.slot
        if slot is None and before is not None and not before.borrows_rows:
            slot = before.slot
        slots[place] = next(free) if slot is None else slot
    return FeatureSlots(tuple(order), tuple(slots))
