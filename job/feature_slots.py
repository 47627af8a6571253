"""In which order a model has a job's features, and in which slots: by name, as the store knows them.

The place in the job file decides only where no store says otherwise: it is new, or was written before
stores knew features by name.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count
from typing import TYPE_CHECKING

from trilith.job.features import FidFeatureSection

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.job.features import FeatureSection
    from trilith.ps.features import Features


@dataclass(frozen=True, slots=True)
class FeatureSlots:
    """order: places in the job file's list, in the model's order.

    slots: by place; of a dense input 0, which means nothing.
    """

    order: tuple[int, ...]
    slots: tuple[int, ...]


def feature_slots(sections: Sequence[FeatureSection], stored: Features | None) -> FeatureSlots:
    """stored: the features that the store knows; None: it does not know them by name.

    Known features keep their order and slots, also where the job has taken them up again. New ones come
    after them, each in the lowest slot above 0 that nobody has or had, unless the job gives one.
    """
    if stored is None:
        by_place = tuple(
            (place + 1 if section.slot is None else section.slot)
            if isinstance(section, FidFeatureSection)
            else 0
            for place, section in enumerate(sections)
        )
        return FeatureSlots(tuple(range(len(sections))), by_place)
    places = {section.name: place for place, section in enumerate(sections)}
    known = {one.name: one for one in stored}
    order = [places[one.name] for one in stored if one.name in places]
    order += [place for name, place in places.items() if name not in known]
    slots = [0] * len(sections)
    taken = {one.slot for one in stored}
    taken |= {section.slot for section in sections if isinstance(section, FidFeatureSection)}
    free = (slot for slot in count(1) if slot not in taken)
    for place in order:
        section = sections[place]
        if not isinstance(section, FidFeatureSection):
            continue
        before = known.get(section.name)
        slot = section.slot
        if slot is None and before is not None:
            slot = before.slot
        slots[place] = next(free) if slot is None else slot
    return FeatureSlots(tuple(order), tuple(slots))
