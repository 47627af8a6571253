"""Jobs on a Ray cluster of three machines, from connecting to the last process."""

from __future__ import annotations

import gc
import json
import logging
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

import fsspec
import psutil
import pytest
from typer.testing import CliRunner

import trilith
from tests.api.clicks import IDS, clicks, model_of
from tests.conditions import until
from tests.e2e import shop
from tests.e2e.features import test_filtering_and_expiry as filtering
from tests.e2e.features.test_pair_counts import mean_error, paired_job
from tests.e2e.jobs import job_text, write_job
from tests.e2e.logged_statistics import write_logged
from tests.e2e.modeling.test_recipe import (
    SLATES,
    fitted,
    job_in,
    recipe_in,
    reported_recipe,
    saved_recipe,
)
from tests.e2e.tiers import WEEKLY, train_base_model, write_weekly
from tests.job import test_shuffle
from tests.more import extra_cases
from tests.ray_cluster import NUM_CPUS, add_machine
from trilith.base.clock import SystemClock
from trilith.base.errors import ShardUnavailableError, UnknownTableError
from trilith.cli.app import app
from trilith.cluster.errors import (
    ClusterTooSmallError,
    JobNotRunningError,
    JobRunningError,
    ProcessStartError,
    UnfitNodesError,
)
from trilith.cluster.fleet.local.run import LocalRun
from trilith.cluster.fleet.ray.connect import connect_to_cluster
from trilith.cluster.fleet.ray.launch import job_stopper, launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.ingest.errors import UnusableDataError
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.planner import resolve_plan
from trilith.job.schema.operator_sections import ResourcesSection
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.restore import restore_shards
from trilith.ps.store.resume import ResumeSpec
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from collections.abc import Iterator
    from contextlib import AbstractContextManager

    from ray.cluster_utils import Cluster

    from trilith.cluster.fleet.ray.cluster_run import ClusterRun
    from trilith.worker.metrics.progress import RunProgress

pytestmark = pytest.mark.system

REPOSITORY = Path(__file__).resolve().parents[4]
# One process learns by example where it can; on a cluster steps are of batches.
IN_BATCHES = {"batch_size": 256, "grain": "batch"}
TIMEOUT_S = 90.0


@pytest.fixture(autouse=True)
def _nothing_is_left(cluster: Cluster) -> Iterator[None]:
    """Neither actors nor placement groups, whatever a test does."""
    yield
    with connect_to_cluster(cluster.address):
        import ray
        from ray.util.placement_group import placement_group_table

        assert ray.util.list_named_actors() == []
        groups = [
            group for group in placement_group_table().values() if group["state"] != "REMOVED"
        ]
        assert groups == []


def run_on_cluster(
    cluster: Cluster, job: JobText, said: list[str] | None = None
) -> AbstractContextManager[ClusterRun]:
    log = [] if said is None else said
    return launch_job(job, cluster.address, wanted=ResumeSpec(), notify=log.append, step=log.append)


class Faulty:
    """An actor that does nothing right."""

    def reject(self) -> None:
        raise UnknownTableError("b", ["a"])

    def hang(self) -> None:
        threading.Event().wait(TIMEOUT_S)

    def die(self) -> None:
        os._exit(1)

    def node(self) -> str:
        import ray

        return ray.get_runtime_context().get_node_id()


@pytest.mark.slow
def test_an_actor_of_another_release_is_found_without_a_traceback(
    cluster: Cluster, monkeypatch
) -> None:
    """Ray pickles methods by name, and this release may have renamed one."""
    with connect_to_cluster(cluster.address):
        from trilith.cluster.fleet.ray.actors import NAMESPACE, find_actor, kill_actor

        code = (
            "import ray, sys\nray.init(sys.argv[1], namespace=sys.argv[2])\n"
            "class Gone:\n    def __reduce__(self): return getattr, (int, 'renamed')\n"
            "class Old:\n    method = Gone()\n    def phase(self): pass\n"
            "ray.remote(resources={'never': 1})(Old).options(name='old', lifetime='detached').remote()\n"
            "ray.get_actor('old')"
        )
        subprocess.run(
            [sys.executable, "-c", code, cluster.address, NAMESPACE], check=True, timeout=120
        )
        logged = []
        monkeypatch.setattr(
            logging.getLogger("ray._private.function_manager"), "callHandlers", logged.append
        )
        assert hasattr(find_actor("old"), "phase")
        kill_actor("old")
        assert logged == []


def test_remote_errors_are_reraised_unchanged(cluster: Cluster) -> None:
    with connect_to_cluster(cluster.address):
        import ray

        from trilith.cluster.fleet.ray.calls import call_actor

        actor = ray.remote(max_concurrency=2)(Faulty).remote()
        with pytest.raises(UnknownTableError) as caught:
            call_actor("shard-0.0", actor, "reject", TIMEOUT_S)
        assert type(caught.value) is UnknownTableError
        assert (caught.value.table, caught.value.known) == ("b", ["a"])
        with pytest.raises(ShardUnavailableError, match=r"no response to hang in 0\.1 s"):
            call_actor("shard-0.0", actor, "hang", 0.1)
        with pytest.raises(ShardUnavailableError, match=r"shard-0\.0 is not responding"):
            call_actor("shard-0.0", actor, "die", TIMEOUT_S)
        with pytest.raises(ShardUnavailableError, match="has not been started yet"):
            call_actor("shard-0.0", None, "reject", TIMEOUT_S)


def test_repeated_actor_lookups_do_not_leak_memory(cluster: Cluster) -> None:
    """As one is whose process is starting again: ten times a second."""
    with connect_to_cluster(cluster.address):
        import ray

        from trilith.cluster.fleet.ray.actors import kill_actor, make_events_actor
        from trilith.cluster.fleet.ray.names import events_name

        needs, requested = ResourcesSection(num_cpus=0), 100
        here = ray.get_runtime_context().get_node_id()
        found = {make_events_actor("idle", Faulty, (), needs, here)._actor_id for _ in range(3)}
        gc.collect()
        before = sys.getallocatedblocks()
        for _ in range(requested):
            make_events_actor("idle", Faulty, (), needs, here)
        gc.collect()
        assert sys.getallocatedblocks() - before < 20 * requested
        assert len(found) == 1
        kill_actor(events_name("idle"))


def small_job(folder: Path, spread: ProcessCounts, **changes: Any) -> JobText:
    settings: dict[str, Any] = {
        "store": {"url": "kept"},
        "source": {"format": "synthetic", "records": 10_000, "partitions": 2},
        "cluster": {"staleness": 0},
        **changes,
    }
    return JobText.read(write_job(folder, **settings), spread=spread)


def test_one_worker_and_one_shard_match_a_single_process_run(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Over a base, which every process reads by itself, and with features that changed since the job began."""
    user = {"name": "user", "kind": "categorical", "column": "user_id"}
    item = {"name": "item", "kind": "categorical", "column": "item_id"}
    age = {"name": "age", "kind": "numeric", "column": "user_age", "missing": 30, "scale": 50}
    write_weekly(tmp_path)
    train_base_model(tmp_path, 1_024)

    def on_store(store: str, features: list[dict[str, Any]], records: int) -> JobText:
        return small_job(
            tmp_path,
            ProcessCounts(shards=1, workers=1),
            source={"format": "synthetic", "records": records, "partitions": 2},
            model={"kind": "fm", "dim": 4},
            features=features,
            store={"url": store},
            train={"batch_size": 256},
            base={"job": WEEKLY},
        )

    def run_here(job: JobText) -> tuple[str, dict[str, Any], RunProgress]:
        plan = resolve_plan(load_job(job.file))
        with LocalRun(plan, clock=SystemClock(), serve=False) as here:
            progress = here.run()
            return here.digest(), here.metrics.to_dict(), progress

    run_here(on_store("here", [user, item], 2_048))
    shutil.copytree(tmp_path / "here", tmp_path / "there")
    digest, metrics, expected = run_here(on_store("here", [age, item, user], 6_000))
    messages: list[str] = []
    with run_on_cluster(cluster, on_store("there", [age, item, user], 6_000), messages) as run:
        poll = run.monitor(threading.Event(), lambda _: None)
        outcome = run.finish(digest=True)
    assert poll is not None
    assert poll.failure is None
    assert any("features added: age" in line for line in messages)
    assert outcome.digest == digest
    assert outcome.metrics == metrics
    for name in ("examples", "rows", "rows_admitted", "event_ts_us", "auc", "log_loss"):
        assert getattr(outcome.progress, name) == getattr(expected, name), name
    assert outcome.progress.finished
    assert not outcome.progress.stopped


@pytest.mark.slow
def test_cluster_job_stores_the_same_recipe_as_model_fit(cluster: Cluster, tmp_path: Path) -> None:
    found = reported_recipe("train", job_in(tmp_path, **SLATES), "--cluster", cluster.address)
    expected = saved_recipe(fitted(**SLATES["train"]), tmp_path / "saved")
    assert recipe_in(tmp_path / "store") == expected
    assert found["statistics"]["value"] == expected["statistics"]["value"]


@pytest.mark.slow
def test_cluster_job_learns_from_feature_pair_counts(cluster: Cluster, tmp_path: Path) -> None:
    job = paired_job(tmp_path, cluster={"shards": 2})
    assert reported_recipe("train", job, "--cluster", cluster.address)["pairs"]["value"] == 1
    assert mean_error(job) < 0.2


@pytest.mark.slow
def test_cluster_job_filters_ids_in_all_passes_and_reports_a_gap(
    cluster: Cluster, tmp_path: Path
) -> None:
    log = filtering.as_records(filtering.visits(1_000))
    # After the gap, one user returns with the last item, often enough that the time counts as no outlier.
    log += [log[-1] | {"ts": log[-1]["ts"] + 3 * filtering.DAY_S, "user": 0}] * 20
    job = paired_job(
        tmp_path,
        log,
        features=[filtering.USER | filtering.FILTERED, filtering.ITEM | {"ttl": "1d"}],
        train={"batch_size": 100, "passes": 2, "early_stopping": False},
        cluster={"shards": 1},
    )
    path = tmp_path / "results.json"
    result = filtering.run("train", job, "--cluster", cluster.address, "--json", path)
    assert result.exit_code == 0, result.output

    results = json.loads(path.read_text())
    assert results["rows"] == filtering.REGULARS + 1
    # The counts are those of all examples, of each embedding, and of the last pair.
    assert results["state_rows"] == 1 + results["rows"] + 1
    assert "expired most embeddings of item" in results["expiry_notice"]


@pytest.mark.slow
def test_cluster_job_shuffles_a_sorted_file(cluster: Cluster, tmp_path: Path) -> None:
    rows, job = test_shuffle.table(6_000, by="y"), tmp_path / "job.yaml"
    test_shuffle.write(tmp_path / "data" / "sorted.csv", rows)
    keys = test_shuffle.job_keys(tmp_path, store={"url": "store"}, cluster={"workers": 2})
    job.write_text(json.dumps(keys))
    reported_recipe("train", job, "--cluster", cluster.address)
    manifest = CheckpointCatalog(open_location(str(tmp_path / "store"))).newest_intact()
    assert manifest is not None
    assert sum(manifest.positions.values()) == 6_000
    # In file order, the model would predict the last label for every row.
    assert trilith.load(job).predict(rows).mean() == pytest.approx(0.4, abs=0.05)


@pytest.mark.slow
def test_shard_that_dies_as_the_job_ends_is_retrained_to_the_end(
    cluster: Cluster, tmp_path: Path
) -> None:
    """The job has no checkpoint yet, so the shard comes back empty."""
    job = small_job(
        tmp_path,
        ProcessCounts(shards=1, workers=1),
        store={"url": "kept", "checkpoint_every": "1h"},
    )
    with run_on_cluster(cluster, job) as run:
        import ray

        from trilith.cluster.fleet.ray.names import instance_name, member_name

        run.monitor(threading.Event(), lambda _: None)
        shard = ray.get_actor(member_name(run.job.name, instance_name(0, 0)))
        os.kill(ray.get(shard.hello.remote()).pid, signal.SIGKILL)
        outcome = run.finish()
    assert (outcome.unsaved, outcome.progress.finished) == (None, True)
    manifest = CheckpointCatalog(open_location(str(tmp_path / "kept"))).newest_intact()
    assert manifest is not None
    assert sum(manifest.positions.values()) == 10_000


@pytest.mark.more
def test_a_pytorch_module_learns_and_recommends_as_in_one_process(
    cluster: Cluster, tmp_path: Path
) -> None:
    shutil.copy(REPOSITORY / "examples/rankers.py", tmp_path)
    settings = {
        "model": {"kind": "torch", "module": "rankers:Ranker", "arguments": {"item": "item"}},
        "serve": {"listen": "127.0.0.1:0", "recommend": {"item": "item"}},
        "cluster": {"staleness": 0},
        "admin": {"listen": "127.0.0.1:0"},
    }
    here = shop.shop_job(tmp_path, **settings)
    shop.train(here)
    predictor, items = (
        shop.open_job_store(here).predictor(SystemClock()),
        [{"item": f"i{n}"} for n in range(shop.ITEMS)],
    )
    expected = sorted(predictor.predict(shop.query(predictor, {"user": 1}, items)).probabilities)[
        :-6:-1
    ]
    remote = shop.shop_job(tmp_path, **settings, store={"url": "there"})
    with run_on_cluster(
        cluster,
        JobText.read(remote, spread=ProcessCounts(shards=2, workers=1, replicas=1), serve=True),
    ) as run:
        until(lambda: run.monitor(threading.Event(), lambda _: None).serving, "a replica is there")
        with PredictClient(
            run.monitor(threading.Event(), lambda _: None).serving, timeout_s=TIMEOUT_S
        ) as client:
            until(lambda: client.get_model().ready, "the replica is ready")
            until(
                lambda: (
                    [*client.recommend({"user": 1}, 5, include_had=True).probabilities]
                    == pytest.approx(expected, abs=1e-5)
                ),
                "it recommends the same",
            )
        run.finish()


@pytest.mark.slow
@pytest.mark.parametrize("shards", [2, *extra_cases([1])])
def test_a_saved_model_is_served_with_its_own_predictions(
    cluster: Cluster, tmp_path: Path, shards: int
) -> None:
    columns, serve = [*IDS, "price", "tags"], {"listen": "127.0.0.1:0"}
    model, rows = model_of(features=columns, serve=serve).fit(clicks(3_000)), clicks(20, seed=1)
    model.save(tmp_path)
    spread = ProcessCounts(shards=shards, workers=1, replicas=1)
    with run_on_cluster(
        cluster, JobText.read(tmp_path / "job.yaml", spread=spread, serve=True)
    ) as run:
        until(lambda: run.monitor(threading.Event(), lambda _: None).serving, "a replica is there")
        addresses = run.monitor(threading.Event(), lambda _: None).serving
        with PredictClient(addresses, timeout_s=TIMEOUT_S) as client:
            until(lambda: client.get_model().ready, "the replica is ready")
            served = client.predict({}, rows.select(columns).to_pylist()).probabilities
        run.finish()
    assert [*served] == pytest.approx(model.predict(rows), abs=1e-6)
    assert trilith.load(tmp_path).predict(rows) == pytest.approx(model.predict(rows), abs=1e-6)


@pytest.mark.slow
def test_replay_with_delayed_labels_matches_a_single_process_run(cluster, tmp_path):
    """Half the records carry statistics: packed for the cluster, and in separate columns for the process."""
    label = {"column": "click", "delay": "2s"}
    sections = {"label": label, "statistics": "auto", "train": IN_BATCHES}
    names = resolve_plan(parse_job(job_text(**sections))).examples.features.statistics.names

    def job_on(log: str) -> JobText:
        source, _ = write_logged(tmp_path / log, names, 10_000, 2, packed=log == "packed")
        return small_job(tmp_path, ProcessCounts(shards=1, workers=1), **sections, **source)

    plan = resolve_plan(load_job(job_on("separate").file), store=str(tmp_path / "here"))
    with LocalRun(plan, clock=SystemClock(), serve=False) as here:
        expected, digest = here.run(), here.digest()
    with run_on_cluster(cluster, job_on("packed")) as run:
        run.monitor(threading.Event(), lambda _: None)
        outcome = run.finish(digest=True)
    assert (outcome.digest, outcome.progress.log_loss) == (digest, expected.log_loss)
    assert outcome.progress.examples == 10_000


@pytest.mark.more
def test_a_replay_with_delayed_labels_is_as_good_with_several_workers(cluster, tmp_path):
    sections = {
        "label": {"column": "click", "delay": "2s"},
        "statistics": "auto",
        "model": {"kind": "deepfm"},
    }
    job = small_job(
        tmp_path, ProcessCounts(shards=2, workers=2), **sections, cluster={"workers": 2}
    )
    plan = resolve_plan(load_job(job.file), store=str(tmp_path / "here"))
    with LocalRun(plan, clock=SystemClock(), serve=False) as here:
        expected = here.run()
    with run_on_cluster(cluster, job) as run:
        run.monitor(threading.Event(), lambda _: None)
        progress = run.finish().progress
    assert (progress.examples, progress.quarantined) == (10_000, {})
    assert progress.log_loss == pytest.approx(expected.log_loss, rel=0.05)


@pytest.mark.slow
def test_unusable_data_ends_the_job_and_releases_its_resources(
    cluster: Cluster, tmp_path: Path
) -> None:
    job = small_job(tmp_path, ProcessCounts(shards=1, workers=2), label={"column": "user_id"})
    with run_on_cluster(cluster, job) as run:
        poll = run.monitor(threading.Event(), lambda _: None)
        outcome = run.finish()
    assert poll is not None
    assert isinstance(poll.failure, UnusableDataError)
    assert "label.positive_if" in str(poll.failure)
    assert outcome.unsaved is None
    newest = (
        CheckpointCatalog(open_location(str(tmp_path / "kept"))).take_inventory().newest_manifest
    )
    assert newest is None or not any(newest.positions.values())


def counts(store: str, job: JobText) -> dict[int, float]:
    """The weights that the newest checkpoint has, by fid."""
    location = open_location(store)
    manifest = CheckpointCatalog(location).newest_intact()
    assert manifest is not None
    found: dict[int, float] = {}
    specs = job.config().shard_specs(len(manifest.shards))
    for shard in restore_shards(location, manifest, specs):
        for spec in shard.spec.tables:
            rows = shard.table(spec.name).export()
            found |= dict(zip(rows.fids.tolist(), rows.weights[:, 0].tolist(), strict=True))
    return found


def attach_and_leave(run: ClusterRun) -> None:
    assert run.attached
    raise InterruptedError


def wait_for_process_names(named: set[str]) -> None:
    """In ps, each process has a name of its own, but while Ray calls it."""

    def have_been_seen() -> bool:
        named.difference_update(
            " ".join(process.info["cmdline"] or ()).strip()
            for process in psutil.process_iter(["cmdline"])
        )
        return not named

    until(have_been_seen, lambda: f"processes called {named}")


@pytest.mark.slow
def test_a_job_outlives_its_driver_can_be_attached_to_and_stopped(
    cluster: Cluster, tmp_path: Path
) -> None:
    job = small_job(
        tmp_path,
        ProcessCounts(),
        source={"format": "synthetic", "records": 1 << 40, "partitions": 2},
    )
    command = [sys.executable, "-m", "trilith", "train", job.file, "--plain"]
    driver = subprocess.Popen(
        [*command, "--cluster", cluster.address],
        stderr=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        text=True,
    )
    try:
        assert driver.stderr is not None
        for line in driver.stderr:
            if " examples " in line and "  0 examples" not in line:
                break
    finally:
        driver.kill()
        driver.communicate(timeout=TIMEOUT_S)
    wait_for_process_names(
        {f"ray::small.{member}" for member in ("coordinator", "shard-0.0", "worker-0")}
    )
    # The same job as a command line has it.
    with pytest.raises(InterruptedError), run_on_cluster(cluster, job) as run:
        attach_and_leave(run)
    other = JobText.read(Path(job.file), spread=ProcessCounts(), max_examples=7)
    with (
        pytest.raises(JobRunningError, match="started with different options"),
        run_on_cluster(cluster, other),
    ):
        pass
    attached = subprocess.Popen(
        [*command, "--cluster", cluster.address],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        assert attached.stderr is not None
        for line in attached.stderr:
            if " examples " in line:
                break
        stopped = CliRunner().invoke(app, ["stop", job.file, "--cluster", cluster.address])
        out, err = attached.communicate(timeout=TIMEOUT_S)
    finally:
        attached.kill()
    assert stopped.exit_code == 0, stopped.output
    # Whoever follows the job is told what it came to.
    assert attached.returncode == 0, err
    assert "was stopped by another command" in err
    assert "progressive AUC" in out
    assert "saved epoch" in stopped.output
    again = CliRunner().invoke(app, ["stop", job.file, "--cluster", cluster.address])
    assert again.exit_code == 1
    assert "job small is not running on this cluster" in again.output
    with pytest.raises(JobNotRunningError), job_stopper("small", cluster.address):
        pass
    assert counts(str(tmp_path / "kept"), job)


def test_undersized_cluster_reports_the_missing_resources(cluster: Cluster, tmp_path: Path) -> None:
    section = {
        "start_timeout": "1s",
        "standby_apart": "required",
        "resources": {"worker": {"num_cpus": 3, "custom": {"ssd": 1}}},
    }
    job = small_job(tmp_path, ProcessCounts(standbys=3, workers=2), cluster=section)
    with pytest.raises(ClusterTooSmallError) as caught, run_on_cluster(cluster, job):
        pass
    message = str(caught.value)
    assert "needed: shard 0 and its standby: 4 × 1 CPU each, on separate machines" in message
    assert "needed: workers: 2 × 3 CPU, 1 ssd each" in message
    # The coordinator has its room by then, which Ray may not report yet.
    assert re.search(r"free:   one \(127.0.0.1\) has (3.9|4) CPU", message), message
    assert "cluster.standby_apart" in message
    assert "ray start --head --num-cpus=11" in message  # 4 + 2 × 3, and the coordinator's 0.1


def test_coordinator_is_placed_before_other_processes_fill_this_machine(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Each of three processes needs all CPUs of a machine. They used to get them, and the coordinator waited for ever."""
    whole = {"num_cpus": NUM_CPUS}
    section = {"start_timeout": "1s", "resources": {"worker": whole, "shard": whole}}
    job = small_job(tmp_path, ProcessCounts(workers=2), cluster=section)
    with pytest.raises(ClusterTooSmallError) as caught, run_on_cluster(cluster, job):
        pass
    assert "needed: the coordinator" not in str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize("memory", [None, *extra_cases(["100MiB"])])
def test_the_coordinator_starts_on_another_machine_if_this_one_is_full(
    cluster: Cluster, tmp_path: Path, memory: str | None
) -> None:
    job = small_job(
        tmp_path, ProcessCounts(), cluster={"resources": {"coordinator": {"memory": memory}}}
    )
    plan = job.config().cluster
    with connect_to_cluster(cluster.address):
        import ray

        from trilith.cluster.fleet.ray.actors import make_coordinator
        from trilith.cluster.fleet.ray.ending import kill_job_actors
        from trilith.cluster.fleet.ray.internals import free_resources_by_node
        from trilith.cluster.fleet.ray.placement import (
            PlacementRequest,
            coordinator_placement,
            reserve_groups,
        )

        here = ray.get_runtime_context().get_node_id()

        def start() -> str:
            try:
                reserve_groups([coordinator_placement("small", plan)], TIMEOUT_S, print)
                actor = make_coordinator("small", Faulty, (), plan.resources.coordinator)
                return ray.get(actor.node.remote(), timeout=TIMEOUT_S)
            finally:
                kill_job_actors("small", SystemClock())

        assert start() == here
        whole = ResourcesSection(num_cpus=NUM_CPUS)
        until(lambda: free_resources_by_node()[here].get("CPU") == NUM_CPUS, "the room to be free")
        reserve_groups(
            [PlacementRequest("small.worker-0", "", whole, 1, "preferred", here)], TIMEOUT_S, print
        )
        assert start() != here


@pytest.mark.slow
def test_machines_that_cannot_join_the_job_are_reported(
    cluster: Cluster, shared_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    altered = tmp_path / "altered"
    shutil.copytree(
        REPOSITORY / "trilith",
        altered / "trilith",
        ignore=lambda _, names: [n for n in names if n == "__pycache__" or "proto" in n],
    )
    with (altered / "trilith" / "base" / "errors.py").open("a") as module:
        module.write("\n# Another release.\n")
    (tmp_path / "there").mkdir()
    monkeypatch.setitem(
        fsspec.config.conf, "dir", {"path": str(shared_folder), "target_protocol": "file"}
    )
    # Else Ray has workers look for modules where this process does.
    monkeypatch.chdir(tmp_path)
    job = small_job(tmp_path, ProcessCounts(), store={"url": "dir://kept"})
    other_code = cluster.add_node(
        num_cpus=1, node_name="old", env_vars={"PYTHONPATH": str(altered)}
    )
    other_store = cluster.add_node(
        num_cpus=1,
        node_name="lonely",
        env_vars={"FSSPEC_DIR_PATH": str(tmp_path / "there")},
    )
    try:
        with pytest.raises(UnfitNodesError) as caught, run_on_cluster(cluster, job):
            pass
    finally:
        cluster.remove_node(other_code, allow_graceful=False)
        cluster.remove_node(other_store, allow_graceful=False)
    messages = {fault.node.split()[0]: fault.message for fault in caught.value.faults}
    assert "runs different code: trilith" in messages["old"]
    assert "does not share the job's store dir://kept" in messages["lonely"]


@pytest.mark.slow
@pytest.mark.parametrize("is_restart", [False, *extra_cases([True])])
def test_a_late_machine_with_a_copy_of_the_store_fails_the_job(
    cluster: Cluster,
    shared_folder: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_restart: bool,
) -> None:
    folder = {"path": str(shared_folder), "target_protocol": "file"}
    monkeypatch.setitem(fsspec.config.conf, "dir", folder)
    name, copy, nodes, copied = f"late-{is_restart}", tmp_path / "copy", [], []
    job = small_job(
        tmp_path,
        ProcessCounts(),
        source={"format": "synthetic", "records": 10**9},
        store={"url": f"dir://{name}"},
        cluster={"resources": {"shard": {"custom": {"disk": 1}}}},
    )

    def add_machine_with_copy() -> None:
        shutil.copytree(shared_folder / name, copy / name, ignore=shutil.ignore_patterns("*.tmp-*"))
        copied.extend(sorted(copy.rglob("*")))
        options = {"node_name": "late", "env_vars": {"FSSPEC_DIR_PATH": str(copy)}}
        nodes.append(add_machine(cluster, 1, resources={"disk": 1}, **options))

    def on_step(step: str) -> None:
        if step.startswith("reserving") and not is_restart:
            add_machine_with_copy()

    def on_progress(progress: RunProgress) -> None:
        if progress.examples and not copied:
            add_machine_with_copy()
            cluster.remove_node(nodes.pop(0), allow_graceful=False)

    if is_restart:
        nodes.append(add_machine(cluster, 1, resources={"disk": 1}))
    message = rf"shard-0.0 did not start: late \(.*\) does not share the job's store dir://{name} "
    try:
        with (  # a failed start raises, whereas a later failure is returned
            pytest.raises(ProcessStartError, match=message),
            launch_job(
                job, cluster.address, wanted=ResumeSpec(), notify=print, step=on_step
            ) as run,
        ):
            raise run.monitor(threading.Event(), on_progress).failure
    finally:
        for node in nodes:
            cluster.remove_node(node, allow_graceful=False)
    assert sorted(copy.rglob("*")) == copied


def test_job_that_cannot_run_on_a_cluster_is_rejected_before_startup(tmp_path: Path) -> None:
    with pytest.raises(JobFileError, match="add store"):
        JobText.read(write_job(tmp_path), spread=ProcessCounts())


def test_process_count_options_require_a_cluster(tmp_path: Path) -> None:
    for command, *options in (("train", "--shards", "2"), ("serve", "--replace")):
        result = CliRunner().invoke(app, [command, str(write_job(tmp_path)), *options])
        assert result.exit_code == 2
        assert "add --cluster auto" in result.output


@pytest.mark.slow
def test_a_stopped_run_removes_itself_and_is_never_attached_to(
    cluster: Cluster, tmp_path: Path
) -> None:
    """`ray job stop` kills the command while the job stops, so that command removes nothing."""
    job = small_job(tmp_path, ProcessCounts())
    for _ in range(2):
        with run_on_cluster(cluster, job) as run:
            assert not run.attached
            run.monitor(threading.Event(), lambda _: None)
            run.finish()
            run.detach()

    with connect_to_cluster(cluster.address):
        from trilith.cluster.fleet.ray.actors import actor_names

        until(lambda: not actor_names(job.name), "the coordinator has removed the run")
