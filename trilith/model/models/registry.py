"""The built-in models by name."""

from __future__ import annotations

from dataclasses import fields
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from trilith.model.errors import ModelOptionsError, UnknownModelError
from trilith.model.models.counting import CountingModel
from trilith.model.models.dcn import DcnModel
from trilith.model.models.deepfm import DeepFmModel
from trilith.model.models.fm import FmModel
from trilith.model.models.logistic import LogisticModel
from trilith.model.models.pytorch.options import PyTorchModel
from trilith.model.models.recommender import RecommenderModel

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.model.features import FeatureLayout
    from trilith.model.model import Model
    from trilith.model.models.options import ModelOptions

# In the order of docs/reference/job-file.md.
_KINDS: Sequence[type[ModelOptions]] = (
    LogisticModel,
    FmModel,
    DeepFmModel,
    DcnModel,
    RecommenderModel,
    PyTorchModel,
    CountingModel,
)
MODELS: Mapping[str, type[ModelOptions]] = MappingProxyType(
    {cls.kind_name(): cls for cls in _KINDS}
)


def build_model(
    kind: str,
    layout: FeatureLayout,
    options: Mapping[str, object] | None = None,
    heads: Sequence[str] = (),
) -> Model:
    """Build a built-in model by kind. `heads` names the labels of a multi-task model.

    Raises UnknownModelError for an unknown kind, and ModelOptionsError for invalid options.
    """
    options_class = MODELS.get(kind)
    if options_class is None:
        raise UnknownModelError(kind, list(MODELS))

    # Imported lazily. A job's processes never get here, because they have parsed options already.
    from pydantic import ConfigDict, TypeAdapter, ValidationError

    # A dataclass inherits this validation config from its container.
    adapter: Any = TypeAdapter(tuple[options_class], config=ConfigDict(extra="forbid"))  # type: ignore[valid-type]
    try:
        parsed: ModelOptions = adapter.validate_python([{**(options or {}), "kind": kind}])[0]
    except ValidationError as error:
        settings: Any = options_class
        keys = [field.name for field in fields(settings) if "description" in field.metadata]
        known = ", ".join(keys) or "none"
        problems = [
            f"{'.'.join(map(str, problem['loc'][1:]))}: {problem['msg']}, found {problem['input']!r}"
            for problem in error.errors()
        ]
        raise ModelOptionsError(kind, [*problems, f"the valid options are: {known}"]) from error
    return parsed.build(layout, heads)
