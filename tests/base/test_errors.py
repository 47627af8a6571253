"""Errors belong to groups, and keep their class, message and attributes from one process to another."""

from __future__ import annotations

import inspect
import pickle
import re
from http import HTTPStatus
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import trilith.cluster.errors
import trilith.ingest.errors
import trilith.job.errors
from trilith import ArgumentError, DataError, OperationalError, TrilithError

# Errors are found as subclasses, so the modules that define them must be loaded.
for _module in (
    *("api.errors", "cluster.admin.errors", "model.errors", "serving.errors", "worker.errors"),
    *(
        "base.jit.kernel_folder",
        "base.rpc.http_calls",
        "base.rpc.listening",
        "cli.admin.exit_codes",
    ),
    *("ingest.events_service.relay", "ingest.kafka.decoding", "ingest.kafka.registry"),
    *(
        "ingest.sources.file_access.files",
        "tools.backtest.schedule",
        "tools.init.errors",
        "worker.pacing.windows",
    ),
):
    import_module(f"trilith.{_module}")

MANUAL = Path(__file__).parents[2] / "docs/tutorials/python.md"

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


def every_class(base: type[TrilithError] = TrilithError) -> list[type[TrilithError]]:
    found = []
    for cls in base.__subclasses__():
        found += [cls, *every_class(cls)]
    return sorted(set(found), key=lambda cls: (cls.__module__, cls.__name__))


def make_error(kind: type[TrilithError]) -> TrilithError:
    if kind.__init__ is Exception.__init__:
        return kind("what to do")
    parameters = [*inspect.signature(kind.__init__).parameters.values()][1:]
    if any(parameter.kind is inspect.Parameter.VAR_POSITIONAL for parameter in parameters):
        return kind("what to do")
    facts = {parameter.name: _FACTS[str(parameter.annotation)] for parameter in parameters}
    return kind(**facts)


@pytest.mark.parametrize("kind", every_class(), ids=lambda kind: kind.__name__)
def test_an_error_is_the_same_after_pickling(kind: type[TrilithError]) -> None:
    error = make_error(kind)
    found = pickle.loads(pickle.dumps(error))  # noqa: S301
    assert type(found) is kind
    assert str(found) == str(error)
    assert vars(found) == vars(error)


def test_every_specific_error_subclasses_an_error_category() -> None:
    groups = (ArgumentError, DataError, OperationalError)
    public = [kind for kind in every_class() if not kind.__name__.startswith("_")]
    ungrouped = {kind.__name__ for kind in public if not issubclass(kind, groups)}
    components = {"PsError", "ModelError", "WorkerError", "ServingError", "ClusterError"}
    # An HttpError carries any status, and never leaves its server.
    assert ungrouped == {*components, "HttpError"}
    for kind in public:
        assert issubclass(kind, ValueError) == issubclass(kind, ArgumentError)
        assert not (issubclass(kind, ArgumentError) and issubclass(kind, DataError))


def test_documented_error_hierarchy_matches_the_exported_errors() -> None:
    tree = re.findall(r"^([│├└─ ]*)((?:\w+Error(?:, )?)+)", MANUAL.read_text("utf-8"), re.MULTILINE)
    parents: dict[int, type] = {-4: Exception}
    shown = set()
    for indent, names in tree:
        for name in names.split(", "):
            parents[len(indent)] = getattr(trilith, name)
            assert issubclass(parents[len(indent)], parents[len(indent) - 4]), name
            shown.add(name)
    assert shown == {name for name in trilith.__all__ if name.endswith("Error")}
