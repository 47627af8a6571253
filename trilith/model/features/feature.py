"""The interfaces that all kinds of feature implement."""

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
    from trilith.model.batch import FidColumn
    from trilith.model.columns.arrow import Column
    from trilith.model.features.rows import InputRows

DEFAULT_TABLE = "embedding"
Pooling = Literal["sum", "mean", "sqrtn"]
AnyPooling = Literal["sum", "mean", "sqrtn", "attention"]


def pooling_field() -> Any:
    """Return the job-file key `pooling`, which several feature kinds share."""
    return key(
        "How to pool the embeddings of an example's IDs into one vector. `sqrtn` divides their sum by the "
        "square root of their number. If the key is omitted, a stored feature keeps its pooling.",
        "mean",
        default="sqrtn",
    )


def attribute_of_field() -> Any:
    """Return the job-file key `attribute_of`, which several feature kinds share."""
    return key(
        "Name of the ID feature that this feature describes. The last value is stored per ID and "
        "filled in for records and requests that omit it. If null, no value is stored.",
        "item",
        min_length=1,
        default=None,
    )


class Feature:
    """The base class of all feature kinds. Each kind is a frozen dataclass that is registered in `KINDS`.

    A subclass's docstring and key() fields appear in the job-file reference. A field must not shadow a base
    property that has another meaning. `kind` is the subclass's name in a job file. `reads` is the input that
    extract() needs, which lets serving.predict.fast_path compute the feature without Arrow:

    - id: one column, hashed by model.fids, which a kernel can do directly from a request.
    - number: InputRows.numeric_column() of its columns.
    - time: only the event time.
    - features: the IDs of its member features.
    - values: anything else from its columns.
    """

    __slots__ = ()

    kind: ClassVar[str]
    # Whether an example may have several values.
    has_many: ClassVar[bool] = False
    # Whether its values are the numbers of one vector.
    is_vector: ClassVar[bool] = False
    # Whether each row's result depends only on its value in `column`, and the slot sets only the IDs' prefix.
    # Such features are extracted together (model.features.groups).
    is_elementwise: ClassVar[bool] = False
    reads: ClassVar[Literal["id", "number", "time", "features", "values"]]

    if TYPE_CHECKING:

        @property
        def name(self) -> str:
            """The feature's name in checkpoint stores and requests."""

    @classmethod
    def from_settings(cls, settings: Mapping[str, Any], *, is_unscaled: bool) -> Self:
        """Create the feature from its job-file settings. Raises FeatureError if they are invalid.

        is_unscaled: True if the job resumes a model that was trained on this feature without normalization.
        """
        del is_unscaled
        make: Any = cls
        made: Self = make(**settings)
        return made

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the raw columns that the feature reads."""
        return ()

    @property
    def member_names(self) -> tuple[str, ...]:
        """The names of the features whose IDs this feature combines (`of` in a job file)."""
        return ()

    @property
    def target(self) -> str | None:
        """For a history or sequence, the name of the item feature whose past IDs it holds. Otherwise None."""
        return None

    def resolve(self, others: Mapping[str, Feature]) -> Self:
        """Resolve this feature's references to `others`. Raises FeatureError if a reference is invalid."""
        if self.attribute_of is not None:
            owner = require_single_id_feature(self, "an attribute", self.attribute_of, others)
            if owner.attribute_of is not None:
                raise FeatureError(
                    self.name,
                    f"this feature is an attribute of {owner.name!r}, which is itself an attribute of "
                    f"{owner.attribute_of!r}; use a feature that requests include",
                )
        return self

    @property
    def attribute_of(self) -> str | None:
        """The ID feature that this feature describes, such as the item for a price, or None if there is none."""
        return None

    @property
    def is_stateful(self) -> bool:
        """Whether the feature's values are filled in from stored state, as for histories and attributes."""
        return self.attribute_of is not None

    @property
    def is_required(self) -> bool:
        """Whether examples without a value for this feature are rejected."""
        return False

    @property
    def dependencies(self) -> tuple[str, ...]:
        """The names of the external models or code that the feature runs."""
        return ()

    def with_folder(self, folder: Path) -> Self:
        """Return a copy of the feature that looks for its external files, such as an encoder, in `folder`."""
        del folder
        return self

    def identity_settings(self) -> dict[str, Any]:
        """Return the feature's settings for the model fingerprint. Newer options are omitted if unset."""
        mine: Any = self
        settings = asdict(mine)
        if self.attribute_of is None:
            settings.pop("attribute_of", None)
        return settings

    def checkpointed_settings(self) -> dict[str, str]:
        """Return the settings that the trained weights depend on. Checkpoints record them to detect changes."""
        return {
            name: format_exact_number(value) if isinstance(value, float) else str(value)
            for name, value in self.identity_settings().items()
            if name not in ("name", "slot", "table", "of", "attribute_of") and value is not None
        }


class FidFeature(Feature):
    """A categorical feature with embeddings. `has_own_rows` is False if it shares another feature's."""

    __slots__ = ()

    has_own_rows: ClassVar[bool] = True

    if TYPE_CHECKING:

        @property
        def slot(self) -> int:
            """The slot number, which forms the high 16 bits of the feature's IDs."""

        @property
        def table(self) -> str:
            """The name of the table that holds the feature's embeddings."""

    @property
    def pooling(self) -> AnyPooling | None:
        """How a multi-valued feature's embeddings are pooled, or None for a single-valued feature."""
        return None

    @property
    def max_ids(self) -> int | None:
        """The maximum number of IDs per example of a multi-valued feature, or None if it is unlimited."""
        return None

    def extract(self, rows: InputRows, done: Mapping[str, FidColumn]) -> FidColumn:
        """Return the feature IDs of the rows. `done` holds the IDs of the features extracted so far."""
        raise NotImplementedError


class ValueFeature(FidFeature):
    """A categorical feature read directly from one column, whose original ID strings can be stored."""

    __slots__ = ()

    if TYPE_CHECKING:

        @property
        def column(self) -> str:
            """The name of the raw column that the feature reads."""

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.column,)

    @property
    def separator(self) -> str | None:
        """The delimiter at which strings are split into values, or None."""
        return None

    def fids_and_values(self, rows: InputRows) -> tuple[U64, Column]:
        """Return all values' feature IDs (uint64[m]) and the values themselves, including missing ones."""
        raise NotImplementedError


class DenseFeature(Feature):
    """A feature that consists of one or more dense inputs and has no embeddings."""

    __slots__ = ()

    @property
    def size(self) -> int:
        """The number of dense inputs that the feature produces."""
        return 1

    @property
    def input_names(self) -> tuple[str, ...]:
        """The names of the feature's dense inputs: NAME, then 1<tab>NAME, 2<tab>NAME and so on."""
        return (self.name, *(f"{at}\t{self.name}" for at in range(1, self.size)))

    def check_request(self, rows: InputRows) -> None:
        """Raise FeatureError if a request's rows would be too expensive for a server to process."""

    @property
    def normalised(self) -> bool:
        """Whether the feature is quantile-normalized from the stream (model.stages.normalized)."""
        return False

    @property
    def default_input(self) -> float:
        """The default model input, used if the value is missing and no earlier value is stored."""
        return self.neutral_input

    @property
    def neutral_input(self) -> float:
        """The neutral model input, which carries no information about the value."""
        return 0.0

    def extract(self, rows: InputRows) -> F32:
        """Return the feature's dense inputs (float32[n] or [n, size]). Rejected rows get 0."""
        raise NotImplementedError


def require_single_id_feature(
    feature: Feature, what: str, name: str, others: Mapping[str, Feature]
) -> FidFeature:
    """Look up a referenced feature. Raises FeatureError unless it exists and has one ID per example."""
    target = others.get(name)
    if target is None:
        raise FeatureError(
            feature.name, f"this feature is {what} of {name!r}, but there is no such feature"
        )
    parts = (target, *map(others.get, target.member_names))
    has_many = any(isinstance(part, FidFeature) and part.has_many for part in parts)
    if has_many or not isinstance(target, FidFeature):
        raise FeatureError(
            feature.name,
            f"this feature is {what} of {name!r}, which is {target.kind}; use a feature with exactly one "
            "ID per example",
        )
    return target


def format_exact_number(value: float) -> str:
    """Format a number exactly and without a trailing ".0", such as 50 or 0.1."""
    return repr(float(value)).removesuffix(".0")
