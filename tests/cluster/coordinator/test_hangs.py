"""A process or source that hangs delays only the work that depends on it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.cluster.coordinator.world import TIMEOUT_S
from tests.simulation.threads import Event
from trilith.cluster.fleet.running_job import RunningJob
from trilith.cluster.status_page.incidents import IncidentLog

if TYPE_CHECKING:
    from collections.abc import Callable

    import pytest

    from tests.cluster.coordinator.world import World


def test_a_standby_takes_over_while_listing_partitions_hangs(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make_world(standbys=1)
    world.start()
    is_listing, released, partitions = Event(), Event(), world.stream.partitions

    def hang() -> list[str]:
        if world.scheduler.current.process is world.cluster.coordinator_instance.running:
            is_listing.set()
            released.wait()
        return partitions()

    monkeypatch.setattr(world.stream, "partitions", hang)
    assert is_listing.wait(TIMEOUT_S)
    dead = world.leader(0)
    dead.kill()
    world.until(lambda: world.leader(0) not in (None, dead), "the standby leads")
    released.set()
    dead.start()
    world.finish_and_check()


def test_suspected_leaders_are_probed_concurrently(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a machine with several leaders stalls, their timeouts must not add up."""
    world = make_world(shards=3)
    coordinator, calls = world.start(), dict[str, set[Any]]()
    original = coordinator.job.fanout.call_all

    def record(what: str, callees: Any, *more: Any) -> Any:
        calls.setdefault(what, set(callees))
        return original(what, callees, *more)

    monkeypatch.setattr(coordinator.job.fanout, "call_all", record)
    coordinator.supervisor.report_unresponsive(range(3))
    world.until(lambda: "confirm that it leads" in calls, "the leaders are probed")
    assert calls["confirm that it leads"] == {0, 1, 2}


def test_the_result_is_known_if_shards_are_lost_after_the_last_checkpoint(
    make_world: Callable[..., World],
) -> None:
    world = make_world()
    job = RunningJob(world.start(), IncidentLog(world.scheduler))
    world.train_to(None)
    world.until(lambda: job.progress(ended=False).event_ts_us == 40_000_000, "the shards report")
    world.coordinator.stop()
    for [instance] in world.cluster.shard_instances:
        instance.kill(is_noticed=False)
    result = job.result(ended=True)
    assert (result.examples, result.event_ts_us) == (70, 40_000_000)


def test_status_after_the_end_shows_the_final_state_of_the_shards(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    world = make_world()
    coordinator = world.start()
    job = RunningJob(coordinator, IncidentLog(world.scheduler))
    monkeypatch.setattr(coordinator.supervisor, "_is_poll_due", lambda: False)
    world.train_to(None)
    coordinator.stop()

    job.result(ended=True)
    assert [shard.positions for shard in job.target.status().shards] == [{"p": 40, "q": 30}] * 2
