"""The base class of model kinds, and the job-file options that several kinds share."""

from __future__ import annotations

from dataclasses import field
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, get_args, get_type_hints

from trilith.base.section import bounded, key, section_to_dict
from trilith.model.errors import ModelOptionsError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path
    from typing import Self

    from trilith.model.features import FeatureLayout
    from trilith.model.model import Model

MOST_LAYERS = 64
WIDE_LAYERS = (256, 128)
Width = Annotated[int, bounded(ge=1, le=65_536)]
Widths = tuple[Width, ...]


def dim_option() -> Any:
    """Return the job-file key `dim`, which several model kinds share."""
    return key("Size of each ID's embedding vector.", 8, ge=1, le=4_096, default=16)


def layer_widths_option(default: Widths | None = WIDE_LAYERS, note: str = "") -> Any:
    """Return the job-file key `hidden`, which several model kinds share."""
    return key(
        f"Widths of the MLP's layers, first to last. {note}".strip(),
        [64, 32],
        min_length=1,
        max_length=MOST_LAYERS,
        default=default,
    )


def kind_option() -> Any:
    """Return the `kind` field, which the job-file reference describes with the class docstring."""
    return field(kw_only=True, metadata={"title": "Kind"})


class ModelOptions:
    """The base class of model kinds. Each subclass is also the `model` section of a job file.

    A subclass's fields are its options, followed by the Literal `kind`. Its docstring appears in the job-file
    reference. List new subclasses in trilith.model.models.registry. These flags describe the model:

    by_example: It can update its weights after each example, instead of once per batch.
    has_layers: It has dense layers, which are always updated once per batch.
    has_heads: It supports several labels.
    pools: It supports attention pooling and vector projections.
    needs_ids: It needs at least one categorical feature.
    is_linear: Each ID has only one weight, initially zero.
    mixes_dims: Its tables may differ in embedding size.
    """

    __slots__ = ()

    by_example: ClassVar[bool] = False
    has_layers: ClassVar[bool] = False
    has_heads: ClassVar[bool] = False
    needs_ids: ClassVar[bool] = True
    is_linear: ClassVar[bool] = False
    pools: ClassVar[bool] = False
    mixes_dims: ClassVar[bool] = False

    if TYPE_CHECKING:

        @property
        def kind(self) -> str:
            """The model kind's name in a job file."""
            raise NotImplementedError

    @classmethod
    def kind_name(cls) -> str:
        """Return the name that selects this class as `kind` in a job file."""
        [name] = get_args(get_type_hints(cls)["kind"])
        return str(name)

    def build(self, layout: FeatureLayout, heads: Sequence[str] = ()) -> Model:
        """Build the model for a feature layout. `heads` names the labels, and is empty for a single label.

        Raises ModelOptionsError if this kind does not support the labels or features.
        """
        if heads and not self.has_heads:
            raise ModelOptionsError(
                self.kind,
                ["this model kind supports only one label; use deepfm for several labels"],
            )
        if self.needs_ids and not layout.fields:
            raise ModelOptionsError(self.kind, ["this kind needs at least one categorical feature"])

        if self.pools and layout.has_derived_fields:
            from trilith.model.models.derived import DerivedLayers, DerivedModel

            derived = DerivedLayers if self.by_example and not heads else DerivedModel
            return derived(layout, lambda within: self._build_model(within, heads))

        for member in layout.fields:
            if member.uses_attention:
                problem = (
                    f"{member.name} uses pooling: attention, which only fm, deepfm and dcn support"
                )
                raise ModelOptionsError(self.kind, [problem])
        return self._build_model(layout, heads)

    @property
    def dependencies(self) -> tuple[str, ...]:
        """The names of any external code that this kind of model loads and runs."""
        return ()

    def with_job_settings(self, folder: Path, seed: int) -> Self:
        """Return a copy of the options with the job's seed and the directory of user-defined model code."""
        del folder, seed
        return self

    def has_raw_logits(self, folder: Path, *, stored: bool | None) -> bool:
        """Return whether the model's logits are used as they are, without an initial bias or calibration.

        folder: The directory of user-defined model code.
        stored: Whether the checkpoint's model was trained that way, or None for a new model.
        """
        del folder, stored
        return False

    def table_widths(self) -> Mapping[str, int]:
        """Return the widths of the tables whose rows differ from the model's `row_width`."""
        return {}

    def identity_settings(self) -> dict[str, Any]:
        """Return the settings that the trained weights depend on, for the model's fingerprint."""
        return dict(section_to_dict(self))

    def _build_model(self, layout: FeatureLayout, heads: Sequence[str]) -> Model:
        """Create the model. `heads` is empty unless the kind supports several labels."""
        raise NotImplementedError
