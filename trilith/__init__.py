"""Trilith: a parameter server that trains recommendation models on a live stream and serves them.

The modules trilith.sklearn, trilith.river and trilith.torch need the extras of the same names.

Interface: `Model` trains and predicts on tables and records, and `load` opens a stored model. `Job` trains and
serves a model, `Loop` is a running job, and `Client` connects to a remote job. The docstrings of these classes have
examples. `PredictClient` and `EventsClient` each call one service. All errors derive from `TrilithError`.
`ChangeReader` follows the changes of a model's embeddings. `synthetic_clicks` generates example data.
"""

from functools import cache
from typing import TYPE_CHECKING

# This block is the only list of public names. Type checkers read it, and __getattr__ runs each import on first
# use, so that subpackages load independently.
if TYPE_CHECKING:
    from trilith.api.changes import ChangeReader as ChangeReader
    from trilith.api.client import Client as Client
    from trilith.api.datasets import synthetic_clicks as synthetic_clicks
    from trilith.api.errors import DataWarning as DataWarning
    from trilith.api.errors import NotFittedError as NotFittedError
    from trilith.api.job import Job as Job
    from trilith.api.loading import load as load
    from trilith.api.loop import Loop as Loop
    from trilith.api.model import Model as Model
    from trilith.base.errors import ArgumentError as ArgumentError
    from trilith.base.errors import DataError as DataError
    from trilith.base.errors import IncompatibleModelError as IncompatibleModelError
    from trilith.base.errors import NoCheckpointError as NoCheckpointError
    from trilith.base.errors import NonFiniteGradientError as NonFiniteGradientError
    from trilith.base.errors import OperationalError as OperationalError
    from trilith.base.errors import ResumeError as ResumeError
    from trilith.base.errors import SpecError as SpecError
    from trilith.base.errors import StoreError as StoreError
    from trilith.base.errors import StoreInUseError as StoreInUseError
    from trilith.base.errors import TablesInUseError as TablesInUseError
    from trilith.base.errors import TemporaryError as TemporaryError
    from trilith.base.errors import TrilithError as TrilithError
    from trilith.base.rpc.tls import Tls as Tls
    from trilith.cluster.admin.client import replicas_from_admin as replicas_from_admin
    from trilith.cluster.admin.offline.change_source import Changes as Changes
    from trilith.cluster.admin.replica_addresses import replicas_from_store as replicas_from_store
    from trilith.ingest.errors import AppendError as AppendError
    from trilith.ingest.errors import RecordsError as RecordsError
    from trilith.ingest.errors import SinkError as SinkError
    from trilith.ingest.errors import SourceError as SourceError
    from trilith.ingest.errors import SourceSpecError as SourceSpecError
    from trilith.ingest.errors import UnusableDataError as UnusableDataError
    from trilith.ingest.events_service.client import EventsClient as EventsClient
    from trilith.job.errors import JobFileError as JobFileError
    from trilith.model.errors import FeatureError as FeatureError
    from trilith.model.errors import MissingExtraError as MissingExtraError
    from trilith.model.models.pytorch.inputs import ModuleInputs as ModuleInputs
    from trilith.model.models.pytorch.inputs import ModuleItems as ModuleItems
    from trilith.model.models.pytorch.inputs import ModuleShapes as ModuleShapes
    from trilith.serving.client import PredictClient as PredictClient
    from trilith.serving.embeddings import Embeddings as Embeddings
    from trilith.serving.errors import BadRequestError as BadRequestError
    from trilith.serving.errors import BusyError as BusyError
    from trilith.serving.errors import PredictError as PredictError
    from trilith.serving.exploration.policies import EpsilonGreedy as EpsilonGreedy
    from trilith.serving.exploration.policies import Explore as Explore
    from trilith.serving.exploration.policies import Optimistic as Optimistic
    from trilith.serving.exploration.policies import Slate as Slate
    from trilith.serving.exploration.policies import Thompson as Thompson
    from trilith.serving.exploration.policies import Ucb as Ucb
    from trilith.serving.prediction import Prediction as Prediction
    from trilith.serving.recommend_messages import Between as Between
    from trilith.serving.recommend_messages import Item as Item
    from trilith.serving.recommend_messages import Not as Not
    from trilith.serving.recommend_messages import Recommendation as Recommendation

    __version__: str

# Modules that need an extra.
_MODULES = ("river", "sklearn", "torch")


@cache
def _public_names() -> dict[str, str]:
    """Return the module that defines each public name, according to the TYPE_CHECKING block above."""
    import ast
    from pathlib import Path

    statements = ast.parse(Path(__file__).read_bytes()).body
    [block] = (node.body for node in statements if isinstance(node, ast.If))
    imports = (node for node in block if isinstance(node, ast.ImportFrom))
    return {alias.name: str(node.module) for node in imports for alias in node.names}


def __getattr__(name: str) -> object:
    from importlib import import_module

    if name == "__version__":
        return import_module("trilith.versioning").running_build().version
    if name == "__all__":
        return sorted(_public_names())
    if name in _MODULES:
        return import_module(f"trilith.{name}")
    if name not in _public_names():
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_public_names()[name]), name)


def __dir__() -> list[str]:
    return [*_public_names(), "__version__"]
