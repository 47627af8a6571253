"""What others ask of a kind of model, and the options that several kinds have."""

from __future__ import annotations

from dataclasses import field
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, get_args, get_type_hints

from trilith.base.section import as_written, bounded, key
from trilith.model.errors import ModelOptionsError
from trilith.model.models.derived import DerivedLayers, DerivedModel

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path
    from typing import Self

    from trilith.model.features import FeatureLayout
    from trilith.model.model import Model

MOST_LAYERS = 64
Width = Annotated[int, bounded(ge=1, le=65_536)]
Widths = tuple[Width, ...]


def dim_key() -> Any:
    """An option of several kinds."""
    return key(
        "Floats of an embedding, the vector that each id gets.", 8, ge=1, le=4_096, default=16
    )


def hidden_key() -> Any:
    """An option of several kinds."""
    return key(
        "Widths of the MLP's layers, first to last.",
        [64, 32],
        min_length=1,
        max_length=MOST_LAYERS,
        default=(256, 128),
    )


def kind_key() -> Any:
    """The name of a kind, which docs/reference/job-file.md explains by the class."""
    return field(kw_only=True, metadata={"title": "Kind"})


class ModelOptions:
    """The base of all kinds of model: a class each, which is the `model` section of a job file as well.

    Its fields are the options, and last `kind`, a Literal; its docstring is what docs/reference/job-file.md says of it. It stands
    beside its model, and in trilith.model.models.registry.

    by_example: whether a kernel can learn it example by example (worker.example_learners). has_layers: whether some of it
    learns from a batch at a time, whatever the rest does. has_heads: whether it can predict several labels. needs_ids:
    whether there must be a feature with ids. is_linear: whether a row is a single weight, which starts at zero.
    predicts: False for what is no model, but a probe. pools: whether it pools vectors of histories itself, and projects given ones.
    """

    __slots__ = ()

    by_example: ClassVar[bool] = False
    has_layers: ClassVar[bool] = False
    has_heads: ClassVar[bool] = False
    needs_ids: ClassVar[bool] = True
    is_linear: ClassVar[bool] = False
    predicts: ClassVar[bool] = True
    pools: ClassVar[bool] = False

    if TYPE_CHECKING:

        @property
        def kind(self) -> str:
            """Its name in a job file."""
            raise NotImplementedError

    @classmethod
    def name(cls) -> str:
        """The `kind` of a job file."""
        [name] = get_args(get_type_hints(cls)["kind"])
        return str(name)

    def build(self, layout: FeatureLayout, heads: Sequence[str] = ()) -> Model:
        """The model for a layout.

        heads: the names of the labels that it predicts; none: one label. Raises ModelOptionsError if it cannot predict
        several, and if it needs a feature with fids and the layout has none.
        """
        if heads and not self.has_heads:
            raise ModelOptionsError(self.kind, ["it predicts one label; several need deepfm"])
        if self.needs_ids and not layout.fields:
            raise ModelOptionsError(self.kind, ["it needs at least one feature with fids"])
        if self.pools and layout.has_derived:
            derived = DerivedLayers if self.by_example and not heads else DerivedModel
            return derived(layout, lambda within: self._built(within, heads))
        for one in layout.fields:
            if one.is_attended:
                problem = f"{one.name} has pooling: attention, which is for fm, deepfm and dcn; leave it out"
                raise ModelOptionsError(self.kind, [problem])
        return self._built(layout, heads)

    @property
    def loads(self) -> tuple[str, ...]:
        """The names of what it runs beside Trilith's own code."""
        return ()

    def in_job(self, folder: Path, seed: int) -> Self:
        """The options, with the folder where it looks for those, and the job's seed."""
        del folder, seed
        return self

    def identity(self) -> dict[str, Any]:
        """All that decides what its weights mean, for fingerprints."""
        return dict(as_written(self))

    def _built(self, layout: FeatureLayout, heads: Sequence[str]) -> Model:
        """The model; heads: none unless it can have several."""
        raise NotImplementedError
