"""Jobs on the same data obey each other's removals while they run, and a call that cannot reach one fails."""

import shutil
from contextlib import contextmanager, suppress
from dataclasses import replace

import pyarrow as pa
import pytest
from typer.testing import CliRunner

import trilith
from tests.cli.admin.commands import run as ps_admin
from tests.conditions import DEADLINE_S, until
from tests.e2e.operations.test_removals_hold import (
    BAD,
    DELETED,
    GOOD,
    LATER,
    POISON,
    WITHDRAWN,
    Job,
    append,
    check_server,
    copy_records,
    frozen,
    wait_for_training,
)
from tests.e2e.serving import serving
from tests.ports import free_port
from trilith.base.clock import SystemClock
from trilith.base.errors import (
    IncompatibleModelError,
    NoStoreError,
    SpecError,
    StoreError,
    TemporaryError,
)
from trilith.cli.app import app
from trilith.cluster.admin.offline import OfflineStore
from trilith.cluster.coordinator.publishing import model_choice
from trilith.ingest.log.writer import LogWriter
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.ps.store.records.serving_record import ModelSource
from trilith.serving.client import PredictClient

pytestmark = pytest.mark.system

SKIP = f"clicks:{BAD.start}-{BAD.stop}"


def trained_jobs(folder, *, shares_log):
    """Return two jobs that have trained on all records, with a checkpoint before the bad ones."""
    live = Job("live", folder / "live", folder / "events" / "clicks")
    log = live.log if shares_log else folder / "copy" / "clicks"
    other = Job("other", folder / "other", log)
    for records in (GOOD, range(BAD.start, LATER.stop)):
        append(live.log, records)
        if not shares_log:
            copy_records(live.log, log)
        live.train()
        other.train()
    return live, other


def good_epoch(job):
    return max(c.epoch for c in job.checkpoints() if GOOD.stop in c.positions.values())


def admin(job, *arguments, exit_code=0):
    result = ps_admin(*arguments, "--yes", "-t", job.store)
    assert result.exit_code == exit_code, result.output
    return " ".join(result.output.split())


def add_model(run, job, share, **keys):
    file = job.write(**keys)
    source = ModelSource("", file.read_text(), file.name, str(file.parent))
    run.target.add_model(source, share, new_columns=True)
    until(lambda: all(model.ready for model in run.target.models()), "both models are ready")


def predict_poison(run):
    with PredictClient(run.addresses, timeout_s=DEADLINE_S) as client:
        return client.predict({"user": "u1"}, [{"item": POISON}])


def knows_poison(run):
    return not any(predict_poison(run).unknown_fids.values())


@pytest.mark.slow
def test_a_running_reader_of_the_log_adopts_all_removals_and_a_lift(tmp_path):
    live, other = trained_jobs(tmp_path, shares_log=True)
    with live.served() as first, other.served() as second:
        admin(live, "forget", "user", DELETED)
        first.target.withdraw([WITHDRAWN])
        admin(live, "rollback", good_epoch(live), "--skip", SKIP)
        until(lambda: not knows_poison(second), "the other job has rolled back")
        wait_for_training(second)
        check_server(second.addresses, other)

        admin(live, "restore", good_epoch(live), "--lift-skips")
        until(lambda: knows_poison(first), "the job has trained on the range")
        until(lambda: not second.coordinator.job.skips.current.ranges, "the lift has arrived")


def test_a_restore_keeps_the_ranges_unless_it_lifts_them(tmp_path):
    live, _ = trained_jobs(tmp_path, shares_log=True)
    bad = live.checkpoints()[-1].epoch
    with live.served() as run:
        admin(live, "rollback", good_epoch(live), "--skip", SKIP)
        assert "no longer skipped" not in admin(live, "restore", good_epoch(live))
        wait_for_training(run)
        assert "--lift-skips" in admin(live, "restore", bad, exit_code=2)
        until(lambda: not knows_poison(run), "the replica has rolled back")

        assert f"no longer skipped: {SKIP}" in admin(live, "restore", bad, "--lift-skips")
        until(lambda: knows_poison(run), "the rollback is undone")
    assert trilith.load(live.write()).embeddings("user").num_rows == 8


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [True, False])
def test_a_model_without_a_clean_checkpoint_is_reported_and_not_started_again(tmp_path, is_running):
    live, _ = trained_jobs(tmp_path, shares_log=True)
    late = Job("late", tmp_path / "late", live.log)
    late.train()

    def skip():
        with live.served():
            admin(live, "rollback", good_epoch(live), "--skip", SKIP)

    if is_running:
        with late.served() as run:
            skip()
            until(
                lambda: any(
                    "no checkpoint precedes" in p.advice for p in run.target.status().problems
                ),
                "it is unhealthy",
            )
    else:
        skip()
    for use in (late.train, lambda: trilith.load(late.write())):
        with pytest.raises(SpecError, match="train a new model in another store"):
            use()

    assert f"lifted {SKIP}" in admin(late, "restore", late.checkpoints()[-1].epoch, "--lift-skips")
    late.train()


@pytest.mark.slow
def test_a_challenger_gets_no_traffic_while_it_contains_skipped_records(tmp_path, monkeypatch):
    monkeypatch.setattr(model_choice, "_RETRY_S", 0.1)
    live, other = trained_jobs(tmp_path, shares_log=False)
    with live.served() as run:
        add_model(run, other, 1.0)
        admin(live, "rollback", good_epoch(live), "--skip", SKIP)
        until(lambda: predict_poison(run).model == "live", "the challenger is withheld")
        with pytest.raises(SpecError, match="that a rollback has skipped"):
            run.target.promote("other", max_behind_s=1e9)

        other.train()
        until(lambda: predict_poison(run).model == "other", "the challenger is back")
        assert not knows_poison(run)


@pytest.mark.slow
def test_an_operation_that_would_miss_the_promoted_model_names_the_command_that_works(tmp_path):
    live, other = trained_jobs(tmp_path, shares_log=False)
    with live.served() as run, other.served():
        add_model(run, other, 0.0)
        run.target.promote("other", max_behind_s=1e9)
        commands = [
            ("rollback", good_epoch(live), "--skip", SKIP, "--yes"),
            ("restore", good_epoch(live), "--yes"),
        ]
        for command in [*commands, ("pause", "training"), ("expire",), ("snapshot", "create", "x")]:
            result = ps_admin(*command, "-t", live.store)
            assert result.exit_code == 2
            assert f"-t {other.store}" in " ".join(result.output.split())

        admin(other, "forget", "user", DELETED)
        admin(other, "rollback", good_epoch(other), "--skip", SKIP)
        until(lambda: not knows_poison(run), "users get a clean model")
        until(lambda: run.target.status().skips, "the serving job has rolled back too")
        assert run.coordinator.job.deletions.current.ids.keys() == {"user"}
    with pytest.raises(SpecError, match="--from would not reach the live model other"):
        live.train(good_epoch(live))


def test_the_tail_of_a_log_hides_a_deleted_user(tmp_path):
    live, _ = trained_jobs(tmp_path, shares_log=True)
    admin(live, "forget", "user", DELETED)
    lines = CliRunner().invoke(app, ["events", "tail", str(live.log), "-n", "10"]).output
    assert (len(lines.splitlines()), DELETED in lines) == (8, False)


@pytest.mark.slow
def test_a_deletion_in_a_stopped_job_reaches_its_challenger_or_fails(tmp_path):
    live, other = trained_jobs(tmp_path, shares_log=False)
    with live.served() as run:
        add_model(run, other, 0.0)
        (other.store / "removals").touch()  # no folder can have this name now
        with pytest.raises(StoreError, match="has not reached the other jobs"):
            run.target.forget("user", ["u1"])
    assert "has not reached" in admin(live, "forget", "user", DELETED, exit_code=1)

    (other.store / "removals").unlink()
    admin(live, "forget", "user", DELETED)
    assert trilith.load(other.write()).embeddings("user").num_rows == 6


@pytest.mark.slow
def test_a_frozen_server_leaves_a_checkpoint_whose_records_are_skipped_later(tmp_path):
    live, other = trained_jobs(tmp_path, shares_log=True)
    with frozen(other) as address, PredictClient(address, timeout_s=DEADLINE_S) as client:

        def unknown_ids():
            with suppress(TemporaryError):
                return sum(client.predict({"user": "u1"}, [{"item": POISON}]).unknown_fids.values())

        until(lambda: unknown_ids() == 0, "it serves the newest checkpoint")
        with live.served():
            admin(live, "rollback", good_epoch(live), "--skip", SKIP)
        until(lambda: unknown_ids() == 1, "it serves the earlier one")


def csv_job(folder, name):
    """Return a job on the files in the folder `data`, and the keys that make it read them."""
    return Job(name, folder / name, folder), {"source": {"format": "csv", "path": "data"}}


def write_csv(file, numbers, start_s=1_700_000_000):
    file.parent.mkdir(exist_ok=True)
    rows = [
        f"{start_s + n},u{n % 7},{POISON if n in BAD else f'i{n % 6}'},{int(n >= 100)}"
        for n in numbers
    ]
    file.write_text("\n".join(["time,user,item,click", *rows, ""]))


@contextmanager
def served_with(job, keys):
    with serving(resolve_plan(load_job(job.write(**keys)), follow=True)) as run:
        until(lambda: run.coordinator.is_finished, "the job has read its files")
        yield run


@pytest.mark.slow
@pytest.mark.parametrize("order", [{"shuffle": True}, {"order_by": "time"}])
def test_a_new_model_skips_the_same_records_of_a_file_that_it_would_read_in_another_order(
    tmp_path, order
):
    old, keys = csv_job(tmp_path, "old")
    new_keys = {"source": keys["source"] | order, "init_from": {"store": str(old.store)}}
    keys["source"] |= order if "order_by" in order else {"shuffle": False}
    write_csv(tmp_path / "data" / "a.csv", GOOD)
    old.train(**keys)
    good = old.checkpoints()[-1].epoch

    write_csv(tmp_path / "data" / "a.csv", range(LATER.stop))
    with served_with(old, keys):
        skip = (
            f"a.csv~200-320:0-{len(BAD)}"
            if "order_by" in order
            else f"a.csv:{BAD.start}-{BAD.stop}"
        )
        admin(old, "rollback", good, "--skip", skip)

    new, _ = csv_job(tmp_path, "new")
    new.train(**new_keys)
    model = trilith.load(new.write(**new_keys))
    assert POISON not in model.recommend(k=20).items
    assert sum(new.checkpoints()[-1].positions.values()) == LATER.stop


@pytest.mark.slow
def test_adding_a_challenger_changes_no_model_and_needs_no_old_range(tmp_path):
    live, keys = csv_job(tmp_path, "live")
    keys["event_time"] = {"column": "time"}
    write_csv(tmp_path / "data" / "a.csv", GOOD)
    live.train(**keys)
    good = live.checkpoints()[-1].epoch
    write_csv(tmp_path / "data" / "b.csv", BAD)
    unclean = replace(live, name="unclean", store=tmp_path / "unclean")
    unclean.train(**keys)

    later = replace(live, name="later", store=tmp_path / "later")
    later_keys = keys | {"source": {"format": "csv", "path": "next/c.csv"}}
    write_csv(tmp_path / "next" / "c.csv", GOOD, start_s=1_800_000_000)
    later.train(**later_keys)

    with served_with(live, keys) as run:
        admin(live, "rollback", good, "--skip-time", "2023-11-14T22:16:40/2023-11-14T23:00")
        add_model(run, later, 0.0, **later_keys)
        with pytest.raises(SpecError, match="unclean cannot be served"):
            add_model(run, unclean, 0.0, **keys)
    unclean.train(**keys)

    # A challenger's ranges would roll back a job that has trained on them.
    with (
        served_with(unclean, keys) as run,
        pytest.raises(SpecError, match="first roll this job back"),
    ):
        add_model(run, later, 0.0, **later_keys)


@pytest.mark.slow
def test_a_challenger_that_resumed_the_stream_contains_the_times_of_its_source(tmp_path):
    live, keys = csv_job(tmp_path, "live")
    keys["event_time"] = {"column": "time"}
    write_csv(tmp_path / "data" / "a.csv", GOOD)
    live.train(**keys)
    good = live.checkpoints()[-1].epoch
    write_csv(tmp_path / "data" / "b.csv", BAD)
    live.train(**keys)

    resumed = replace(live, name="resumed", store=tmp_path / "resumed")
    resumed_keys = keys | {"init_from": {"store": str(live.store), "resume": True}}
    write_csv(tmp_path / "data" / "c.csv", GOOD, start_s=1_800_000_000)
    resumed.train(**resumed_keys)

    with served_with(live, keys) as run:
        admin(live, "rollback", good, "--skip-time", "2023-11-14T22:16:40/2023-11-14T23:00")
        with pytest.raises(SpecError, match="resumed cannot be served"):
            add_model(run, resumed, 0.0, **resumed_keys)


@pytest.mark.slow
@pytest.mark.parametrize(
    "skip", [("--skip", "b.csv:0-50"), ("--skip-time", "2023-11-14T22:16:40/2023-11-14T23:00")]
)
def test_a_warm_start_contains_the_records_of_its_sources(tmp_path, skip):
    live, keys = csv_job(tmp_path, "live")
    keys["event_time"] = {"column": "time"}
    write_csv(tmp_path / "data" / "a.csv", GOOD)
    live.train(**keys)
    good = live.checkpoints()[-1].epoch
    (tmp_path / "later").mkdir()
    write_csv(tmp_path / "later" / "c.csv", GOOD, start_s=1_800_000_000)

    def warm_started(name, source):
        job = replace(live, name=name, store=tmp_path / name)
        later = keys["source"] | {"path": str(tmp_path / "later")}
        own_keys = keys | {"init_from": {"store": str(source.store)}, "source": later}
        job.train(**own_keys)
        return job, own_keys

    early, early_keys = warm_started("early", live)
    write_csv(tmp_path / "data" / "b.csv", BAD)
    live.train(**keys)
    child, child_keys = warm_started("child", live)
    grandchild, grandchild_keys = warm_started("grandchild", child)

    with served_with(live, keys) as run:
        admin(live, "rollback", good, *skip)
        add_model(run, early, 0.0, **early_keys)
        for job, own_keys in [(child, child_keys), (grandchild, grandchild_keys)]:
            with pytest.raises(SpecError, match=f"{job.name} cannot be served"):
                add_model(run, job, 0.0, **own_keys)

    cleaned, cleaned_keys = warm_started("cleaned", live)
    with served_with(live, keys) as run:
        add_model(run, cleaned, 0.0, **cleaned_keys)


def test_a_rollback_is_rejected_if_the_warm_start_contains_the_records(tmp_path):
    source, _ = trained_jobs(tmp_path, shares_log=True)
    # The same job file in a new store has the same name as its source.
    heir = replace(source, store=tmp_path / "heir", log=tmp_path / "copy" / "clicks")
    keys = {"init_from": {"store": str(source.store)}}
    append(heir.log, GOOD)
    heir.train(**keys)
    good = heir.checkpoints()[-1].epoch
    append(heir.log, range(BAD.start, LATER.stop))

    with serving(resolve_plan(load_job(heir.write(**keys)), follow=True)) as run:
        wait_for_training(run)
        times = "2023-11-14T22:16:40/2023-11-14T22:17:40"
        said = admin(heir, "rollback", good, "--skip-time", times, exit_code=2)
    assert "the model that this job started from had trained on" in said


@pytest.mark.slow
def test_a_rollback_waits_for_a_base_model_without_the_records(tmp_path):
    base = Job("base", tmp_path / "base", tmp_path / "events" / "clicks")
    top = replace(base, name="top", store=tmp_path / "top")
    serve = {"serve": {"listen": "127.0.0.1:0"}}
    keys = serve | {"base": {"job": str(base.write(**serve))}}
    for name, records in [("good", GOOD), ("bad", range(BAD.start, LATER.stop))]:
        append(base.log, records)
        base.train(**serve)
        OfflineStore.open(str(base.store)).create_snapshot(name)
        top.train(**keys)

    def roll_back(job, own_keys, exit_code):
        with serving(resolve_plan(load_job(job.write(**own_keys)), follow=True)) as run:
            wait_for_training(run)
            return admin(job, "rollback", good_epoch(job), "--skip", SKIP, exit_code=exit_code)

    assert "first roll job base back" in roll_back(top, keys, exit_code=2)
    roll_back(base, serve, exit_code=0)
    bases = resolve_plan(load_job(top.write(**keys))).builder.bases
    assert [snapshot.name for snapshot in bases.snapshots()] == ["good"]


def test_a_new_reader_of_a_log_needs_consent_if_small_ids_cannot_follow_its_names(tmp_path):
    live, _ = trained_jobs(tmp_path, shares_log=True)
    admin(live, "forget", "user", "7")
    renamed = Job("renamed", tmp_path / "renamed", live.log, "visitor", "visitor")
    with pytest.raises(IncompatibleModelError, match="no longer reads user, which has deleted IDs"):
        renamed.train()
    replace(renamed, user="user").train()


def test_a_job_does_not_go_back_by_itself_past_files_that_are_gone(tmp_path):
    live, keys = csv_job(tmp_path, "live")
    other, _ = csv_job(tmp_path, "other")
    for name, numbers in [("a", range(100)), ("b", range(100, 200)), ("c", BAD)]:
        write_csv(tmp_path / "data" / f"{name}.csv", numbers)
        if name != "c":
            live.train(**keys)
        if name != "b":
            other.train(**keys)
    good = live.checkpoints()[-1].epoch

    with served_with(live, keys) as run:
        add_model(run, other, 0.0, **keys)
        run.target.pause("publishing")
        [bad] = [name for name in run.target.status().shards[0].positions if "c.csv" in name]
        run.target.rollback(good, {bad: ((0, len(BAD)),)}, dry_run=False)
        with pytest.raises(SpecError, match="other cannot get more traffic"):
            run.target.promote("other", max_behind_s=1e9)

    (tmp_path / "data" / "b.csv").unlink()
    with pytest.raises(SpecError, match=r"would also lose the training on b\.csv"):
        other.train(**keys)


def test_a_job_that_could_not_remember_a_removal_rejects_it(tmp_path):
    (tmp_path / "log.csv").write_text("user,item,click\n" + "ada,i1,1\nbob,i2,0\n" * 50)
    job = Job("shop", tmp_path / "shop", tmp_path)
    file = job.write(source={"format": "csv", "path": "log.csv"}, store=None)
    with serving(resolve_plan(load_job(file), follow=True)) as run:
        for remove in (
            lambda: run.target.forget("user", ["ada"]),
            lambda: run.target.withdraw(["i1"]),
        ):
            with pytest.raises(NoStoreError):
                remove()


def test_small_integer_ids_follow_a_feature_name_and_are_never_guessed(tmp_path):
    old = Job("old", tmp_path / "old", tmp_path / "events" / "clicks")
    users = [number % 4 for number in range(80)]
    records = {
        "user": users,
        "uid": users,
        "item": ["i1", "i2"] * 40,
        "click": [0, 1, 1, 0, 0] * 16,
    }
    writer = LogWriter(old.log, SystemClock())
    writer.append(
        pa.RecordBatch.from_pydict(records | {"event_ts_us": [1_700_000_000 * 10**6] * 80})
    )
    writer.close()
    old.train()
    admin(old, "forget", "user", "2")
    shutil.rmtree(old.log / "removals")

    new = Job("new", tmp_path / "new", old.log, user="uid", column="uid")
    with pytest.raises(IncompatibleModelError, match="keep the name of its feature"):
        new.train(init_from={"store": str(old.store)})
    blind = replace(new, name="blind", store=tmp_path / "blind")
    blind.train()
    with serving(resolve_plan(load_job(old.write()), follow=True)) as run:
        with pytest.raises(SpecError, match="ps-admin forget uid"):
            add_model(run, blind, 0.0)
        admin(blind, "forget", "uid", "2")
        add_model(run, blind, 0.0)
        with pytest.raises(SpecError, match="ps-admin forget uid"):
            run.target.forget("user", ["3"])
    shutil.rmtree(old.log / "removals")

    new = replace(new, user="user")
    new.train(init_from={"store": str(old.store)})
    assert trilith.load(new.write()).embeddings("user").num_rows == 2


@pytest.mark.slow
@pytest.mark.ray
def test_a_job_on_a_cluster_shares_removals_through_its_events_service(tmp_path, cluster):
    from tests.cluster.fleet.ray.test_deploy import deployed, wait_until_serving
    from trilith.cluster.fleet.ray.shipping import JobText
    from trilith.job.opening.runtime import ProcessCounts

    live, other = trained_jobs(tmp_path, shares_log=True)
    address = f"127.0.0.1:{free_port()}"
    serve = {"listen": address, "recommend": {"item": "item"}}
    events = {"path": "events", "listen": f"127.0.0.1:{free_port()}"}
    text = JobText.read(live.write(serve=serve, events=events), spread=ProcessCounts(), serve=True)
    with deployed(cluster, text) as run:
        wait_until_serving(run)
        admin(live, "forget", "user", DELETED)
        with other.served() as reader:
            reader.target.withdraw([WITHDRAWN])
            admin(other, "rollback", good_epoch(other), "--skip", SKIP)
            wait_for_training(reader)
            check_server(reader.addresses, other)

        def is_clean():
            with suppress(AssertionError):
                check_server(address, live)
                return True
            return False

        until(is_clean, "the job on the cluster has rolled back")
        run.finish()
