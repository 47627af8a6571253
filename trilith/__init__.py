"""Trilith: a parameter server that trains recommendation models on a live stream and serves them.

Interface: `Job` trains and serves a model, `Loop` is a running job, and `Client` connects to a remote job. The
docstrings of these classes have examples.
"""

import sys
from typing import TYPE_CHECKING

from trilith._moved import MovedModules

if TYPE_CHECKING:
    from trilith.api.client import Client
    from trilith.api.job import Job
    from trilith.api.loop import Loop
    from trilith.base.rpc.tls import Tls
    from trilith.model.models.torch_module import ModuleInputs, ModuleShapes
    from trilith.serving.exploration.policies import EpsilonGreedy, Explore, Thompson, Ucb
    from trilith.serving.prediction import Prediction
    from trilith.serving.recommend.messages import Between, Not, Recommendation

__all__ = [
    "Between",
    "Client",
    "EpsilonGreedy",
    "Explore",
    "Job",
    "Loop",
    "ModuleInputs",
    "ModuleShapes",
    "Not",
    "Prediction",
    "Recommendation",
    "Thompson",
    "Tls",
    "Ucb",
]

# The module that defines each name. Names are imported lazily, so that subpackages load independently.
_HOMES = {
    "Between": "trilith.serving.recommend.messages",
    "Client": "trilith.api.client",
    "EpsilonGreedy": "trilith.serving.exploration.policies",
    "Explore": "trilith.serving.exploration.policies",
    "Job": "trilith.api.job",
    "Loop": "trilith.api.loop",
    "ModuleInputs": "trilith.model.models.torch_module",
    "ModuleShapes": "trilith.model.models.torch_module",
    "Not": "trilith.serving.recommend.messages",
    "Prediction": "trilith.serving.prediction",
    "Recommendation": "trilith.serving.recommend.messages",
    "Thompson": "trilith.serving.exploration.policies",
    "Tls": "trilith.base.rpc.tls",
    "Ucb": "trilith.serving.exploration.policies",
}

sys.meta_path.insert(0, MovedModules())


def __getattr__(name: str) -> object:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    return getattr(import_module(_HOMES[name]), name)
