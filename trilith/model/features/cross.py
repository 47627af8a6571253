"""Feature crosses, which hash a combination of other features' IDs into one ID."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.section import Name, key, section
from trilith.model.batch import FidColumn
from trilith.model.errors import FeatureError
from trilith.model.features.feature import DEFAULT_TABLE, FidFeature, Pooling, pooling_field
from trilith.model.fids import slot_prefix
from trilith.model.kernels.fids import cross_fids

if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Self

    from trilith.base.arrays import U64
    from trilith.model.features.feature import Feature
    from trilith.model.features.rows import InputRows


@section
class Cross(FidFeature):
    """A feature cross, with one ID for each combination of other features' IDs."""

    kind = "cross"
    reads = "features"

    name: str
    of: tuple[Name, ...] = key(
        "Names of the features to cross.", ["device", "country"], min_length=2
    )
    slot: int
    pooling: Pooling = pooling_field()
    table: str = DEFAULT_TABLE

    def __post_init__(self) -> None:
        slot_prefix(self.name, self.slot)
        object.__setattr__(self, "of", tuple(self.of))
        if len(self.of) < 2 or len(set(self.of)) < len(self.of):
            raise FeatureError(self.name, "a cross needs two or more different features")

    @property
    def member_names(self) -> tuple[str, ...]:
        return self.of

    def resolve(self, others: Mapping[str, Feature]) -> Self:
        multi = []
        for name in self.of:
            member = others.get(name)
            if member is None:
                raise FeatureError(
                    self.name,
                    f"this cross lists the unknown feature {name!r}; correct its `of` setting",
                )
            if not isinstance(member, FidFeature) or member.member_names:
                kind = type(member).__name__.lower()
                raise FeatureError(
                    self.name,
                    f"cannot cross {name!r}, which is a {kind} feature; cross only features that "
                    "have their own IDs",
                )
            if member.max_ids or len(member.columns) > 1:
                problem = f"cannot cross {name!r}, which has an order or weights"
                raise FeatureError(self.name, f"{problem}; cross a plain multi_valued feature")
            if member.has_many:
                multi.append(name)

        if len(multi) > 1:
            raise FeatureError(
                self.name,
                f"only one feature in a cross may be multi-valued, but {' and '.join(multi)} are",
            )
        return self

    def extract(self, rows: InputRows, done: Mapping[str, FidColumn]) -> FidColumn:
        del rows
        return self.cross_fids(done)

    def cross_fids(self, done: Mapping[str, FidColumn]) -> FidColumn:
        """Hash the crossed features' IDs into one ID per example (or per value, if multi-valued)."""
        members = [done[name] for name in self.of]
        offsets = next((m.offsets for m in members if m.offsets is not None), None)
        prefix = slot_prefix(self.name, self.slot)

        # If one member is a list, the IDs of the others are repeated for each of its values.
        aligned: list[U64] = []
        for member in members:
            if offsets is not None and member.offsets is None:
                aligned.append(np.repeat(member.fids, np.diff(offsets)))
            else:
                aligned.append(member.fids)

        crossed = aligned[0]
        for fids in aligned[1:]:
            out = np.empty(len(fids), np.uint64)
            cross_fids(crossed, fids, prefix, out)
            crossed = out
        return FidColumn(crossed, offsets)
