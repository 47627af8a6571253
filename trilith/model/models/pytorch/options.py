"""The job-file options of a PyTorch module, which model.models.pytorch.model runs."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from trilith.base.module_calls import describes_module, only_describes_modules
from trilith.base.section import key, section
from trilith.model.models.options import ModelOptions, dim_option, kind_option

if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Self

    from trilith.model.features import FeatureLayout
    from trilith.model.model import Model
    from trilith.model.models.pytorch.described import DescribedModule
    from trilith.model.models.pytorch.model import ModuleModel
    from trilith.model.models.pytorch.module import ModuleSpec


@section
class PyTorchModel(ModelOptions):
    """Your own PyTorch module, applied to the embeddings. Requires the `torch` extra."""

    has_layers = True
    has_heads = True
    mixes_dims = True

    module: str = key(
        "Import path of the module's class, as MODULE:NAME. The Python file may be next to the job file.",
        "my_ranker:Ranker",
        pattern=r"^[\w.]+:[\w.]+$",
    )
    dim: int = dim_option()
    arguments: dict[str, Any] | None = key(
        "Keyword arguments passed to the module's class after the shapes argument.",
        {"hidden": [64, 32]},
        default=None,
    )
    device: str | None = key(
        "PyTorch device to train on. If null, a GPU is used if one is available.",
        "cpu",
        min_length=1,
        default=None,
    )
    threads: int | None = key(
        "Number of PyTorch threads per worker. If null, it is chosen from the batch and model size, up "
        "to the number of CPU cores, and to any limit from OMP_NUM_THREADS or torch.set_num_threads().",
        4,
        ge=1,
        le=1_024,
        default=None,
    )
    served_by: Literal["onnx", "torch"] = key(
        "Runtime used for inference. With `onnx`, a server uses PyTorch until the module has been "
        "exported in the background, and then ONNX Runtime. `torch` never exports.",
        "torch",
        default="onnx",
    )
    kind: Literal["torch"] = kind_option()
    folder: str = "."
    seed: int = 0
    raw_logits: bool | None = key(
        "Whether the module's logits are used unchanged, without the base rate, the scaling of numeric labels, "
        "the floor and stacking. null: true for a new model whose class has a `loss` method.",
        True,
        default=None,
    )
    stride: int = key(
        "Trains on one in this many examples, for a retrieval loss that trains on every position of a history. "
        "All examples still update the histories.",
        10,
        ge=1,
        le=1_000,
        default=1,
    )

    @property
    def dependencies(self) -> tuple[str, ...]:
        return (self.module,)

    def with_job_settings(self, folder: Path, seed: int) -> Self:
        return replace(self, folder=str(folder), seed=seed)

    def has_raw_logits(self, folder: Path, *, stored: bool | None) -> bool:
        from trilith.model.models.pytorch.loss import warn_once

        # An explicit setting wins. Otherwise a stored model keeps its setting, `stored`. For a new model, that is None,
        # and the logits are raw if the class has its own loss.
        if self.raw_logits is not None:
            return self.raw_logits
        if stored:
            return True

        has_loss = _has_loss_method(self.module, folder)
        is_new_model = stored is None
        if has_loss and not is_new_model:
            advice = "Set model.raw_logits: false to confirm this, or rename the method"
            warn_once(f"{self.module} now trains the stored model with its loss(). {advice}")
        return has_loss and is_new_model

    def identity_settings(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in ("kind", "module", "dim", "arguments")}

    def module_spec(self, layout: FeatureLayout, heads: Sequence[str]) -> ModuleSpec:
        """Return the settings that create the module, before its startup checks."""
        from trilith.model.models.pytorch.module import ModuleSpec

        arguments = json.dumps(self.arguments or {})
        labels = max(len(heads), 1)
        spec = ModuleSpec(self.module, self.folder, arguments, layout, self.dim, labels, self.seed)
        return replace(spec, may_replace_zeros=layout.replaces_zeros)

    def _build_model(self, layout: FeatureLayout, heads: Sequence[str]) -> Model:
        from trilith.model.models.pytorch.loss import warn_once
        from trilith.model.models.pytorch.module import RunOptions

        spec = self.module_spec(layout, heads).with_code_digest()
        options = RunOptions(self.device, self.threads, self.served_by)
        model = _model_class()(spec, options, has_heads=bool(heads))

        # has_raw_logits() inspects only a class, so it misses the loss of a module that a function creates.
        is_undecided = model.has_own_loss and self.raw_logits is None
        if is_undecided and not self.has_raw_logits(Path(self.folder), stored=None):
            warn_once(
                f"{self.module} is a function that creates a module with its own loss. Set model.raw_logits: true, "
                "or false to add the base rate to its logits"
            )
        return model


def _model_class() -> type[ModuleModel | DescribedModule]:
    if only_describes_modules():
        from trilith.model.models.pytorch.described import DescribedModule

        return DescribedModule

    from trilith.model.models.pytorch.model import ModuleModel

    return ModuleModel


@describes_module
def _has_loss_method(path: str, folder: Path) -> bool:
    from trilith.model.models.pytorch.loss import loss_arguments
    from trilith.model.models.pytorch.module import import_class

    with suppress(Exception):  # building the model reports why the class cannot be imported
        return loss_arguments(import_class(path, folder)) is not None
    return False
