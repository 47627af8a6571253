"""A job on its way to other machines."""

from __future__ import annotations

import pickle
from typing import TYPE_CHECKING, Any

import pytest

from tests.e2e.jobs import write_job
from trilith.cluster.fleet.ray.names import (
    actor_name,
    belongs_to_job,
    coordinator_name,
    member_name,
    parse_group_first_replica,
    parse_replica_name,
    replacement_lock_name,
    replica_group_name,
)
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts

if TYPE_CHECKING:
    from pathlib import Path


def shipped_job(folder: Path, *, spread: ProcessCounts | None = None, **changes: Any) -> JobText:
    options = {name: changes.pop(name) for name in ("store", "serve") if name in changes}
    file = write_job(folder, **{"store": {"url": "${WHERE:-kept}"}, **changes})
    return JobText.read(file, spread=spread or ProcessCounts(), **options)


def test_shipped_job_resolves_to_the_same_plan_in_another_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WHERE", "there")
    job = shipped_job(tmp_path, spread=ProcessCounts(shards=3))
    here = job.config()
    monkeypatch.delenv("WHERE")
    monkeypatch.chdir("/")
    remote = pickle.loads(pickle.dumps(job)).config()  # noqa: S301
    assert remote.store == here.store
    assert remote.store is not None
    assert remote.store.url == str(tmp_path / "there")
    assert remote.shards == here.shards
    assert not hasattr(remote, "source")
    assert len(job.plan().source.partitions()) > 0


def test_explicit_store_is_found_from_any_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    job = shipped_job(tmp_path, store="other")
    monkeypatch.chdir("/")
    store = job.config().store
    assert store is not None
    assert store.url == str(tmp_path / "other")


@pytest.mark.parametrize(
    ("section", "requested", "serve", "replicas"),
    [(None, None, False, 0), (None, None, True, 1), (3, None, False, 3), (3, 1, True, 1)],
)
def test_replicas_match_the_requested_count(
    tmp_path: Path, section: int | None, requested: int | None, serve: bool, replicas: int
) -> None:
    job = shipped_job(
        tmp_path,
        spread=ProcessCounts(replicas=requested),
        serve=serve,
        cluster={} if section is None else {"replicas": section},
    )
    plan = job.config()
    assert plan.cluster.replicas == replicas
    assert len(plan.serve.replica_configs) == replicas


def test_changed_options_or_job_file_count_as_a_different_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = shipped_job(tmp_path)
    assert job.difference(shipped_job(tmp_path)) is None
    message = job.difference(shipped_job(tmp_path, spread=ProcessCounts(shards=2)))
    assert message is not None
    assert "different options" in message
    monkeypatch.setenv("WHERE", "there")
    assert job.difference(shipped_job(tmp_path)) == message
    message = job.difference(shipped_job(tmp_path, train={"batch_size": 7}))
    assert message is not None
    assert "its job file differs" in message


def test_actor_names_identify_their_job() -> None:
    members = (member_name("a", member) for member in ("shard-3.1", "witness-0f3a"))
    for name in (coordinator_name("a"), member_name("a", "shard-3"), *members):
        assert belongs_to_job("a", name)
        assert not belongs_to_job("b", name)
    assert not belongs_to_job("a", coordinator_name("a.b"))
    assert not belongs_to_job("a.b", coordinator_name("a"))


@pytest.mark.parametrize("later", [0, 12])
def test_replica_and_placement_group_names_round_trip(later: int) -> None:
    actor, group = actor_name("a", "replica-3", later), replica_group_name("a", later)
    assert (parse_replica_name("a", actor), parse_group_first_replica("a", group)) == (
        (3, later),
        later,
    )
    assert (parse_replica_name("a", group), parse_group_first_replica("a", actor)) == (None, None)
    assert [belongs_to_job("a", name) for name in (actor, group, replacement_lock_name("a"))] == [
        True,
        True,
        False,
    ]
    assert later or (actor, group) == ("a.replica-3", "a.replicas")
