"""The layout of features: all that a model knows of them."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.model.features.feature import AnyPooling
    from trilith.ps.dense import Parts


@dataclass(frozen=True, slots=True)
class FidField:
    """A feature with fids. pooling: None: exactly one fid per example. target, longest: see FidFeature."""

    name: str
    slot: int
    table: str
    pooling: AnyPooling | None = None
    target: str | None = None
    longest: int | None = None

    @property
    def is_attended(self) -> bool:
        return self.pooling == "attention"


@dataclass(frozen=True)
class FeatureLayout:
    """The features with fids, and the names of the dense inputs, in the order of the specification.

    normalised: those of the dense inputs that models are given on a scale learned from the stream. counted: how many of them, the
    last ones, are statistics. vectors: features of several inputs, which DenseFeature.inputs names.
    """

    fields: tuple[FidField, ...]
    numbers: tuple[str, ...] = ()
    normalised: tuple[str, ...] = ()
    counted: int = 0
    vectors: tuple[str, ...] = ()

    @cached_property
    def spans(self) -> Mapping[str, slice]:
        """By feature, where its dense inputs lie."""
        names = enumerate(self.numbers)
        begins = [at for at, name in names if name.partition("\t")[2] not in self.vectors]
        ends = pairwise([*begins, self.dense_width])
        return {self.numbers[begin]: slice(begin, end) for begin, end in ends}

    @property
    def has_derived(self) -> bool:
        """Whether a model with embeddings computes some for each example (model.models.derived)."""
        return bool(self.vectors) or any(field.is_attended for field in self.fields)

    @property
    def things(self) -> int:
        """How many things an example says of itself. Statistics say one, in many ways."""
        return len(self.fields) + len(self.spans) - self.counted + bool(self.counted)

    @property
    def dense_width(self) -> int:
        return len(self.numbers)

    def parts(self, dim: int) -> Parts:
        """What the inputs [a vector of dim for each field | dense inputs] of a layer belong to."""
        vectors = ((field.name, dim) for field in self.fields)
        return (*vectors, *((name, 1) for name in self.numbers))

    @property
    def tables(self) -> dict[str, tuple[str, ...]]:
        """Table -> names of the features in it, both in order of appearance."""
        named: dict[str, tuple[str, ...]] = {}
        for one in self.fields:
            named[one.table] = (*named.get(one.table, ()), one.name)
        return named
