"""A process on another machine proves that it shares the job's stores and inputs."""

from __future__ import annotations

import pickle
import shutil
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
import ray

from tests.e2e.jobs import write_job
from trilith.base.errors import NotSharedError, ShardUnavailableError
from trilith.cluster.errors import RunError
from trilith.cluster.fleet.ray import actors, internals, sharing
from trilith.cluster.fleet.ray.events_actor import _check_streams, _mark_streams
from trilith.cluster.fleet.ray.events_place import EventsPlace
from trilith.cluster.fleet.ray.sharing import SharedPaths, Witness
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store import opening
from trilith.ps.store.records.identity import ensure_identity

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path


class Machines:
    """This process runs on `late`. The link `disk` points to the disk of the machine whose code is running."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.disk = folder, folder / "disk"
        self.alive = ["head", "first", "late"]
        self.own_disk = "late"
        self.witnesses: list[str] = []
        self.after_offer: Callable[[], object] = lambda: None
        for name in ("store", "other"):
            ensure_identity(opening.open_location(str(folder / "first" / name)), 1)
        (folder / "first/other/day.csv").write_text("a\n1\n2\n")
        self.mount("late")
        self.paths = SharedPaths("job", str(self.disk / "store"), ("first",))

    def mount(self, name: str) -> None:
        (self.folder / name).mkdir(exist_ok=True)
        self.disk.unlink(missing_ok=True)
        self.disk.symlink_to(self.folder / name)

    def share(self) -> None:
        self.own_disk = "first"
        self.mount("first")

    def copy(self) -> None:
        shutil.copytree(self.folder / "first", self.folder / "late", dirs_exist_ok=True)

    def files(self) -> list[Path]:
        return sorted(
            path for name in ("first", "late") for path in (self.folder / name).rglob("*")
        )

    def nodes(self) -> list[dict[str, Any]]:
        return [
            {
                "NodeID": name,
                "NodeName": name,
                "NodeManagerAddress": "192.0.2.1",
                "Alive": name in self.alive,
                "Resources": {"node:__internal_head__": 1} if name == "head" else {},
            }
            for name in ("head", "first", "late")
        ]

    def call(self, _: str, node: str, method: str, __: float, *arguments: Any) -> Any:
        self.witnesses.append(node)
        self.mount("first")
        result = getattr(Witness(), method)(*arguments)
        self.mount(self.own_disk)
        if method == "offer":
            self.after_offer()
        return result


@pytest.fixture
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machines:
    machines = Machines(tmp_path)
    monkeypatch.setattr(ray, "nodes", machines.nodes)
    monkeypatch.setattr(internals, "draining_nodes", dict)
    monkeypatch.setattr(
        ray, "get_runtime_context", lambda: SimpleNamespace(get_node_id=lambda: "late")
    )
    monkeypatch.setattr(actors, "make_path_checker", lambda _, __, node: node)
    monkeypatch.setattr(sharing, "call_actor", machines.call)
    monkeypatch.setattr(opening, "_checks", [])
    return machines


@pytest.mark.parametrize("has_copy", [False, True])
@pytest.mark.parametrize(
    ("kind", "name"), [("store", "store"), ("store", "other"), ("event log", "other")]
)
def test_a_missing_or_copied_folder_is_rejected_without_a_trace(
    machines, kind, name, has_copy
) -> None:
    if has_copy:
        machines.copy()
    before, path = machines.files(), str(machines.disk / name)
    with pytest.raises(NotSharedError, match="every machine") as caught:
        machines.paths.require(kind, path)
    assert str(caught.value).startswith(f"late (192.0.2.1) does not share the job's {kind} {path} ")
    assert machines.files() == before


def test_every_store_is_checked_once_when_it_is_opened(machines) -> None:
    machines.paths.guard_stores()
    with pytest.raises(NotSharedError):
        opening.open_location(str(machines.disk / "other"))
    machines.share()
    before = machines.files()
    for _ in range(2):
        opening.open_location(str(machines.disk / "other"))
    assert (machines.witnesses, machines.files()) == (["first"] * 4, before)


def test_a_proof_does_not_travel_to_other_machines(machines) -> None:
    machines.share()
    machines.paths.require("store", machines.paths.store)
    machines.own_disk = "late"
    machines.copy()
    with pytest.raises(NotSharedError):
        pickle.loads(pickle.dumps(machines.paths)).require("store", machines.paths.store)  # noqa: S301


def test_a_machine_that_the_command_checked_only_needs_to_keep_its_mount(machines) -> None:
    paths = replace(machines.paths, machines=("first", "late"))
    with pytest.raises(NotSharedError):
        paths.require("store", paths.store)
    machines.share()
    paths.require("store", paths.store)
    assert machines.witnesses == []


@pytest.mark.parametrize(
    ("kind", "readers", "lost", "asked"),
    [
        ("input", ("head",), None, {"head"}),
        ("input", ("late",), None, set()),
        ("store", ("late",), None, {"first"}),
        ("store", (), "first", {"head"}),
    ],
)
def test_the_witness_is_the_first_live_machine_with_the_path(
    machines, kind, readers, lost, asked
) -> None:
    machines.share()
    machines.alive = [name for name in machines.alive if name != lost]
    replace(machines.paths, readers=readers).require(kind, str(machines.disk / "other"))
    assert set(machines.witnesses) == asked


def test_input_files_may_be_copies_if_they_are_complete(machines) -> None:
    path = str(machines.disk / "other/*.csv")
    with pytest.raises(NotSharedError, match=r"day\.csv is missing or shorter"):
        machines.paths.require("input", path)
    machines.copy()
    (machines.disk / "other/day.csv").write_text("a\n1\n")
    with pytest.raises(NotSharedError, match=r"day\.csv is missing or shorter"):
        machines.paths.require("input", path)
    machines.copy()
    machines.paths.require("input", path)


@pytest.mark.parametrize(("kind", "pattern"), [("input", "*.csv"), ("store", "marker-*")])
def test_a_file_that_is_deleted_during_the_check_is_no_fault(machines, kind, pattern) -> None:
    machines.share()
    machines.after_offer = lambda: next((machines.disk / "other").glob(pattern)).unlink()
    machines.paths.require(kind, str(machines.disk / "other"))
    assert len(machines.witnesses) == 2


def test_the_witness_creates_no_folder_that_it_lacks(machines) -> None:
    before = machines.files()
    machines.paths.require("event log", str(machines.disk / "new"))
    assert machines.files() == before


def test_a_silent_witness_is_replaced_a_few_times(machines, monkeypatch) -> None:
    def hang(*_: object) -> None:
        raise ShardUnavailableError("the check", "no response")

    killed: list[str] = []
    monkeypatch.setattr(sharing, "call_actor", hang)
    monkeypatch.setattr(ray, "kill", killed.append)
    with pytest.raises(ShardUnavailableError):
        machines.paths.require("store", machines.paths.store)
    assert killed == ["first"] * 3


def test_a_restarted_events_process_needs_the_folder_of_its_run(machines) -> None:
    streams = machines.disk / "events"
    with pytest.raises(NotSharedError, match=r"late .* no longer has the job's streams"):
        _check_streams(streams, "job", "new")
    assert not streams.exists()
    _mark_streams(streams, "job", "old")
    _mark_streams(streams, "another-job", "new")
    _check_streams(streams, "job", "old")
    with pytest.raises(NotSharedError):
        _check_streams(streams, "job", "new")


def test_events_on_loopback_are_reachable_only_from_their_machine() -> None:
    place = EventsPlace("first", "127.0.0.1:8600", "192.0.2.1", "token")
    place.check_reachable("first", "192.0.2.1")
    replace(place, address="192.0.2.1:8600").check_reachable("late", "192.0.2.2")
    with pytest.raises(RunError, match=r"only from first, .* on late; listen on 0\.0\.0\.0"):
        place.check_reachable("late", "192.0.2.2")


@pytest.mark.parametrize(
    ("source", "events_at", "inputs"),
    [
        ({"format": "synthetic", "records": 10}, None, []),
        ({"format": "csv", "path": "s3://bucket/days"}, None, []),
        ({"format": "csv", "path": "days"}, "host:1", [("input", "days")]),
        ({"format": "log", "path": "events/examples"}, "host:1", []),
        ({"format": "log", "path": "events/examples"}, None, [("event log", "events/examples")]),
        ({"format": "log", "path": "elsewhere/log"}, "host:1", [("event log", "elsewhere/log")]),
    ],
)
def test_only_inputs_on_local_disks_are_checked(tmp_path: Path, source, events_at, inputs) -> None:
    file = write_job(
        tmp_path,
        source=source,
        label={"column": "click"},
        store={"url": "kept"},
        events={"path": "events"},
    )
    job = JobText.read(file, spread=ProcessCounts())
    assert job.local_inputs(events_at) == [(kind, str(tmp_path / path)) for kind, path in inputs]
