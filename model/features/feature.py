"""What others ask of a feature, whichever kind it is."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from trilith.base.section import key
from trilith.model.errors import FeatureError

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path
    from typing import Self

    from trilith.base.arrays import F32, U64
    from trilith.model.arrow import Column
    from trilith.model.batch import FidColumn
    from trilith.model.features.rows import Rows

DEFAULT_TABLE = "embedding"
Pooling = Literal["sum", "mean"]
AnyPooling = Literal["sum", "mean", "attention"]


def pooling_key() -> Any:
    """A setting of several kinds."""
    return key("How the embeddings of several ids become one.", "mean", default="sum")


def attribute_key() -> Any:
    """A setting of several kinds."""
    return key(
        "The feature whose id this says something of. The last value is kept by that id, for records and requests that do not say it. "
        "null: each says it.",
        "item",
        min_length=1,
        default=None,
    )


class Feature:
    """The base of all kinds. A kind is a frozen dataclass in a file of its own, and an entry of `KINDS`.

    kind: its name in a job file; its docstring is what docs/reference/job-file.md says of it. Its fields that are a key() are
    those of the job file, beside those of every kind (name, column, slot, table), which are in job.features. No
    field is called like a property of the base that means something else.

    reads: what extract() takes from its rows. Whoever has no more than that can make it, such as serving.predict.direct.
    - id: one column, and makes the ids of its values by model.fids: so does a kernel, from a request.
    - number: Rows.numbers() of its columns.
    - time: the event time alone.
    - features: ids of others, its members.
    - values: anything else of its columns.
    """

    __slots__ = ()

    kind: ClassVar[str]
    # Whether an example may have several values.
    has_many: ClassVar[bool] = False
    # Whether its values are the numbers of one vector.
    is_vector: ClassVar[bool] = False
    reads: ClassVar[Literal["id", "number", "time", "features", "values"]]

    if TYPE_CHECKING:

        @property
        def name(self) -> str:
            """By which stores and requests know it."""

    @classmethod
    def of_job(cls, settings: Mapping[str, Any], *, is_unscaled: bool) -> Self:
        """The feature with the settings of a job file. is_unscaled: a store has learned its numbers as they are.

        Raises FeatureError.
        """
        del is_unscaled
        make: Any = cls
        made: Self = make(**settings)
        return made

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the raw columns it reads."""
        return ()

    @property
    def members(self) -> tuple[str, ...]:
        """The names of the features whose ids it combines; in a job file, `of`."""
        return ()

    def among(self, others: Mapping[str, Feature]) -> Self:
        """The feature, knowing the others of its specification, by name. Raises FeatureError where those that it names cannot be
        used.
        """
        if self.attribute_of is not None:
            found = with_one_id(self, "an attribute", self.attribute_of, others)
            if found.attribute_of is not None:
                raise FeatureError(
                    self.name,
                    f"is an attribute of {found.name!r}, which is one of {found.attribute_of!r}; name a feature that requests carry",
                )
        return self

    @property
    def attribute_of(self) -> str | None:
        """The feature whose ids keep its last value, where an example has none; None: nobody does."""
        return None

    @property
    def is_remembered(self) -> bool:
        """Whether an enricher fills in its values from a state table."""
        return self.attribute_of is not None

    @property
    def is_required(self) -> bool:
        """Whether an example without a value cannot be used."""
        return False

    @property
    def loads(self) -> tuple[str, ...]:
        """The names of what it runs beside Trilith's own code."""
        return ()

    def beside(self, folder: Path) -> Self:
        """The feature, with the folder where it looks for those."""
        del folder
        return self

    def identity(self) -> dict[str, Any]:
        """All that decides what it gives, for fingerprints: what is off is left out, as where it was not known yet."""
        mine: Any = self
        settings = asdict(mine)
        if self.attribute_of is None:
            settings.pop("attribute_of", None)
        return settings

    def meaning(self) -> dict[str, str]:
        """What decides the meaning of its rows and weights, in words, by the keys of job files: stores remember it."""
        return {
            name: number(value) if isinstance(value, float) else str(value)
            for name, value in self.identity().items()
            if name not in ("name", "slot", "table", "of", "attribute_of") and value is not None
        }


class FidFeature(Feature):
    """A feature with ids, which have rows in a table. has_own_rows: whether it has a slot to itself, and not that of a member."""

    __slots__ = ()

    has_own_rows: ClassVar[bool] = True

    if TYPE_CHECKING:

        @property
        def slot(self) -> int:
            """The high 16 bits of its ids."""

        @property
        def table(self) -> str:
            """Where its rows are."""

    @property
    def pooling(self) -> AnyPooling | None:
        """How a model reduces the vectors of several ids to one, where there may be several."""
        return None

    @property
    def target(self) -> str | None:
        """The feature of which its ids are earlier ones, latest first; None: they have no order."""
        return None

    @property
    def longest(self) -> int | None:
        """How many ids an example has at most, where it may have several; None: any number."""
        return None

    def extract(self, rows: Rows, done: Mapping[str, FidColumn]) -> FidColumn:
        """The fids. done: of its members, by name. Raises FeatureError for a missing column."""
        raise NotImplementedError


class ValueFeature(FidFeature):
    """A feature whose ids are those of the values of one column, so that their texts can be kept (`keep_names`)."""

    __slots__ = ()

    if TYPE_CHECKING:

        @property
        def column(self) -> str:
            """The column."""

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.column,)

    @property
    def separator(self) -> str | None:
        """Where texts are split into values; None: nowhere."""
        return None

    def identified(self, rows: Rows) -> tuple[U64, Column]:
        """The fids of all values of all rows, uint64[m], and these values, as text or integers, missing ones among them."""
        raise NotImplementedError


class DenseFeature(Feature):
    """A feature that is a number, or several, and has no rows."""

    __slots__ = ()

    @property
    def size(self) -> int:
        """How many numbers it is."""
        return 1

    @property
    def inputs(self) -> tuple[str, ...]:
        """Their names: its own, then as ps.dense.Parts calls what is made of a feature."""
        return (self.name, *(f"{at}\t{self.name}" for at in range(1, self.size)))

    def check_request(self, rows: Rows) -> None:
        """Raise FeatureError for rows of a request that would hold a server up."""

    @property
    def normalised(self) -> bool:
        """Whether the stream decides on its scale (model.normalised)."""
        return False

    @property
    def without(self) -> float:
        """The input where an example has no number, and nobody knows one."""
        return self.unknown

    @property
    def unknown(self) -> float:
        """The input of an example of whose number nothing is known."""
        return 0.0

    def extract(self, rows: Rows) -> F32:
        """The values, float32[n] or, of a vector, [n, size]; 0 for rejected rows. Raises FeatureError for a missing column."""
        raise NotImplementedError


def with_one_id(
    feature: Feature, what: str, name: str, others: Mapping[str, Feature]
) -> FidFeature:
    """The feature of a name, of which another is something. Raises FeatureError where it is not there, or may have several ids."""
    found = others.get(name)
    if found is None:
        raise FeatureError(feature.name, f"is {what} of {name!r}, but there is no such feature")
    parts = (found, *map(others.get, found.members))
    several = any(isinstance(one, FidFeature) and one.has_many for one in parts)
    if several or not isinstance(found, FidFeature):
        raise FeatureError(
            feature.name,
            f"is {what} of {name!r}, which is {found.kind}; name a feature with one id for each example",
        )
    return found


def number(value: float) -> str:
    """Exactly, as people write it: 50, 0.1."""
    return repr(float(value)).removesuffix(".0")
