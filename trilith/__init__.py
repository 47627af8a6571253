"""Trilith: a parameter server that trains recommendation models on a live stream and serves them.

The modules trilith.sklearn, trilith.river and trilith.torch need the extras of the same names.

Interface: `Model` trains and predicts on tables and records, and `load` opens a stored model. `Job` trains and
serves a model, `Loop` is a running job, and `Client` connects to a remote job. The docstrings of these classes have
examples. Their errors derive from `TrilithError`.
`synthetic_clicks` generates example data.
"""

import sys
from typing import TYPE_CHECKING

from trilith._moved import MovedModules

if TYPE_CHECKING:
    from trilith.api.client import Client
    from trilith.api.datasets import synthetic_clicks
    from trilith.api.errors import DataWarning, NotFittedError
    from trilith.api.job import Job
    from trilith.api.loop import Loop
    from trilith.api.model import Model, load
    from trilith.base.errors import (
        IncompatibleModelError,
        NoCheckpointError,
        SpecError,
        StoreError,
        StoreInUseError,
        TrilithError,
    )
    from trilith.base.rpc.tls import Tls
    from trilith.ingest.errors import (
        RecordsError,
        SinkError,
        SourceError,
        SourceSpecError,
        UnusableDataError,
    )
    from trilith.job.errors import JobFileError
    from trilith.model.errors import FeatureError, MissingExtraError
    from trilith.model.models.torch_module import ModuleInputs, ModuleShapes
    from trilith.serving.errors import PredictError
    from trilith.serving.exploration.policies import (
        EpsilonGreedy,
        Explore,
        Optimistic,
        Slate,
        Thompson,
        Ucb,
    )
    from trilith.serving.prediction import Prediction
    from trilith.serving.recommend.messages import Between, Not, Recommendation

    __version__: str

__all__ = [
    "Between",
    "Client",
    "DataWarning",
    "EpsilonGreedy",
    "Explore",
    "FeatureError",
    "IncompatibleModelError",
    "Job",
    "JobFileError",
    "Loop",
    "MissingExtraError",
    "Model",
    "ModuleInputs",
    "ModuleShapes",
    "NoCheckpointError",
    "Not",
    "NotFittedError",
    "Optimistic",
    "PredictError",
    "Prediction",
    "Recommendation",
    "RecordsError",
    "SinkError",
    "Slate",
    "SourceError",
    "SourceSpecError",
    "SpecError",
    "StoreError",
    "StoreInUseError",
    "Thompson",
    "Tls",
    "TrilithError",
    "Ucb",
    "UnusableDataError",
    "load",
    "synthetic_clicks",
]

# The module that defines each name. Names are imported lazily, so that subpackages load independently.
_HOMES = {
    "Between": "trilith.serving.recommend.messages",
    "Client": "trilith.api.client",
    "DataWarning": "trilith.api.errors",
    "EpsilonGreedy": "trilith.serving.exploration.policies",
    "Explore": "trilith.serving.exploration.policies",
    "FeatureError": "trilith.model.errors",
    "IncompatibleModelError": "trilith.base.errors",
    "Job": "trilith.api.job",
    "JobFileError": "trilith.job.errors",
    "Loop": "trilith.api.loop",
    "MissingExtraError": "trilith.model.errors",
    "Model": "trilith.api.model",
    "ModuleInputs": "trilith.model.models.torch_module",
    "ModuleShapes": "trilith.model.models.torch_module",
    "NoCheckpointError": "trilith.base.errors",
    "Not": "trilith.serving.recommend.messages",
    "NotFittedError": "trilith.api.errors",
    "Optimistic": "trilith.serving.exploration.policies",
    "PredictError": "trilith.serving.errors",
    "Prediction": "trilith.serving.prediction",
    "Recommendation": "trilith.serving.recommend.messages",
    "RecordsError": "trilith.ingest.errors",
    "SinkError": "trilith.ingest.errors",
    "SourceError": "trilith.ingest.errors",
    "SourceSpecError": "trilith.ingest.errors",
    "Slate": "trilith.serving.exploration.policies",
    "SpecError": "trilith.base.errors",
    "StoreError": "trilith.base.errors",
    "StoreInUseError": "trilith.base.errors",
    "Thompson": "trilith.serving.exploration.policies",
    "Tls": "trilith.base.rpc.tls",
    "TrilithError": "trilith.base.errors",
    "Ucb": "trilith.serving.exploration.policies",
    "UnusableDataError": "trilith.ingest.errors",
    "load": "trilith.api.model",
    "synthetic_clicks": "trilith.api.datasets",
}
# Modules that need an extra.
_MODULES = ("river", "sklearn", "torch")

sys.meta_path.insert(0, MovedModules())


def __getattr__(name: str) -> object:
    from importlib import import_module

    if name == "__version__":
        return import_module("trilith.versioning").running().version
    if name in _MODULES:
        return import_module(f"trilith.{name}")
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
