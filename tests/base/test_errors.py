"""Errors keep their class, message and facts from one process to another."""

from __future__ import annotations

import inspect
import pickle
from http import HTTPStatus
from typing import Any

import pytest

import trilith.cluster.admin.errors
import trilith.cluster.errors
import trilith.ingest.errors
import trilith.job.errors
import trilith.model.errors
import trilith.serving.errors
import trilith.worker.errors
from trilith.base.errors import PortableError

# They are found as subclasses, once their modules are there.
_MODULES = (
    trilith.cluster.errors,
    trilith.model.errors,
    trilith.job.errors,
    trilith.worker.errors,
    trilith.cluster.admin.errors,
    trilith.serving.errors,
    trilith.ingest.errors,
)

_FACTS: dict[str, Any] = {
    "str": "text",
    "int": 7,
    "bool": True,
    "HTTPStatus | None": HTTPStatus.NOT_FOUND,
    "float": 0.5,
    "float | None": 0.5,
    "list[str]": ["one", "two"],
    "Sequence[str]": ["one", "two"],
    "Sequence[NodeFault]": [trilith.cluster.errors.NodeFault("one (10.0.0.1)", "is wrong")],
    "Sequence[JobFileProblem]": [
        trilith.job.errors.JobFileProblem("job.yaml", 3, "train", "is wrong")
    ],
    "Sequence[SourceError]": [trilith.ingest.errors.SourceError("a.csv", 3, "is torn")],
    "str | None": "text",
    "int | None": 7,
    "OSError": OSError(28, "No space left on device"),
}


def every_class(base: type[PortableError] = PortableError) -> list[type[PortableError]]:
    found = []
    for one in base.__subclasses__():
        found += [one, *every_class(one)]
    return sorted(set(found), key=lambda one: (one.__module__, one.__name__))


def synthetic(kind: type[PortableError]) -> PortableError:
    if kind.__init__ is Exception.__init__:
        return kind("what to do")
    parameters = [*inspect.signature(kind.__init__).parameters.values()][1:]
    if any(one.kind is inspect.Parameter.VAR_POSITIONAL for one in parameters):
        return kind("what to do")
    facts = {one.name: _FACTS[str(one.annotation)] for one in parameters}
    return kind(**facts)


@pytest.mark.parametrize("kind", every_class(), ids=lambda kind: kind.__name__)
def test_an_error_is_the_same_after_pickling(kind: type[PortableError]) -> None:
    error = synthetic(kind)
    found = pickle.loads(pickle.dumps(error))  # noqa: S301
    assert type(found) is kind
    assert str(found) == str(error)
    assert vars(found) == vars(error)
