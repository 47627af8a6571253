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

    `order` lists the features' indices in the job file. `slots` has one slot per feature in the order of the
    job file, with 0 for a dense input.
    """

    order: tuple[int, ...]
    slots: tuple[int, ...]


def assign_slots(sections: Sequence[FeatureSection], stored: Features | None) -> FeatureSlots:
    """Assign each feature a slot (ID namespace). `stored` lists the checkpoint's features, if there is one.

    Stored features keep their order and slots, even if they were removed and added again. New features
    follow, each in the lowest positive slot that was never used, unless the job file sets one.
    """
    if stored is None:
        return FeatureSlots(tuple(range(len(sections))), _slots_of_new_model(sections))

    order = _stored_order(sections, stored)
    stored_by_name = {feature.name: feature for feature in stored}
    taken = {feature.slot for feature in stored}
    taken |= {section.slot for section in sections if isinstance(section, FidFeatureSection)}
    free = (slot for slot in count(1) if slot not in taken)

    slots = [0] * len(sections)
    for place in order:
        section = sections[place]
        if not isinstance(section, FidFeatureSection):
            continue
        before = stored_by_name.get(section.name)
        slot = section.slot
        # A stored slot is not kept if it belongs to another feature, as a history's slot belongs to its item feature.
        if slot is None and before is not None and not before.borrows_rows:
            slot = before.slot
        slots[place] = next(free) if slot is None else slot
    return FeatureSlots(order, tuple(slots))


def _slots_of_new_model(sections: Sequence[FeatureSection]) -> tuple[int, ...]:
    """Number the listed features by their position from 1. Features that the task added come last."""
    listed = []
    for place, section in enumerate(sections):
        if section.is_added:
            continue
        if isinstance(section, FidFeatureSection):
            listed.append(place + 1 if section.slot is None else section.slot)
        else:
            listed.append(0)

    unused = (slot for slot in count(len(listed) + 1) if slot not in listed)
    added = islice(unused, len(sections) - len(listed))
    return (*listed, *added)


def _stored_order(sections: Sequence[FeatureSection], stored: Features) -> tuple[int, ...]:
    """Return the indices of the sections: stored features in their stored order, and then new ones."""
    places = {section.name: place for place, section in enumerate(sections)}
    stored_names = {feature.name for feature in stored}
    # A renamed feature has the slot of its old name, and keeps its position too.
    renamed_by_slot = {
        section.slot: place
        for place, section in enumerate(sections)
        if isinstance(section, FidFeatureSection)
        and section.slot
        and section.name not in stored_names
    }

    order = []
    for feature in stored:
        # A dense input has no slot. Looking up 0 instead finds nothing, because no renamed feature has slot 0.
        place = places.get(feature.name, renamed_by_slot.get(feature.slot or 0))
        if place is not None:  # otherwise the job has removed the feature
            order.append(place)
    return tuple(dict.fromkeys([*order, *places.values()]))
