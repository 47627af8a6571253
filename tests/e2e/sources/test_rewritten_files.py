"""Whatever continues a model's stream also checks that its files are unchanged."""

import json
import pickle
import threading
from pathlib import Path

import pytest
from typer.testing import CliRunner

import trilith
from tests.ingest.sources.test_changed_files import LONG, as_csv, events, users_on
from tests.ingest.sources.tf_examples import tfrecords
from trilith.base.clock import SystemClock
from trilith.cli.app import app
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.errors import SourceError
from trilith.job import load_job
from trilith.job.planner import resolve_plan

pytestmark = pytest.mark.system

JOB = {
    "job": "shop",
    "source": {"format": "csv", "path": "data"},
    "event_time": {"column": "ts"},
    "label": {"column": "click"},
    "features": [{"name": "item", "kind": "categorical"}],
    "model": {"kind": "logistic"},
    "store": {"url": "store"},
}
LATE = events(LONG - 200, LONG - 100)
FIRST_EXPORT = events(0, LONG - 200) + events(LONG - 100, LONG)
CHANGED = "has changed in the part that was already read"


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def write(rows, name="log.csv", encode=as_csv):
    Path("data", name).write_bytes(encode(rows))


def train(*options, **keys):
    """Return the model's number of examples, or the output if the source fails."""
    Path("job.yaml").write_text(json.dumps(JOB | keys))
    command = ["train", "job.yaml", "--no-report", "--json", "run.json", *options]
    result = CliRunner().invoke(app, command)
    if result.exit_code == 3:
        return " ".join(result.output.split())
    assert result.exit_code == 0, result.output
    return json.loads(Path("run.json").read_text())["examples"]


@pytest.mark.slow
@pytest.mark.parametrize("files", [1, 2], ids=["in turns", "a file each"])
def test_several_workers_stop_until_the_late_rows_are_in_a_new_file(files):
    workers = {"workers": 2, "active_workers": "all"}
    write(FIRST_EXPORT)
    if files == 2:
        write([row | {"item": "other"} for row in events(0, LONG)], "other.csv")
    assert train(train=workers) == files * LONG - 100

    write(events(0, LONG))
    assert CHANGED in train(train=workers)
    write(events(0, LONG)[::-1])
    assert "repeats records" in train(train=workers)

    write(FIRST_EXPORT)
    write(LATE, "late.csv")
    assert train(train=workers) == files * LONG


def test_checkpoint_that_precedes_a_file_accepts_its_correction():
    write(events(-100, 0), "earlier.csv")
    train()
    epoch = int(max(Path("store/commits").iterdir()).name[1:13])
    write(FIRST_EXPORT)
    train()

    write(events(0, LONG))
    assert CHANGED in train(store={"url": "copy"}, init_from={"store": "store", "resume": True})
    assert train("--from", str(epoch)) == LONG + 100


def test_exports_may_overlap_if_duplicates_are_dropped():
    source = JOB["source"] | {"unique": {"column": "ts"}}
    write(events(0, 200))
    train(source=source)
    write(events(100, 300))
    assert train(source=source) == 300


@pytest.mark.parametrize("workers", [1, 2])
def test_export_may_not_repeat_events_that_deduplication_has_forgotten(workers):
    keys = {
        "source": JOB["source"] | {"unique": {"column": "ts", "within": "150s"}},
        "train": {"workers": workers, "active_workers": "all"},
    }
    write(events(0, 300))
    train(**keys)
    write(events(0, 400)[::-1])
    assert "too old for source.unique.within" in train(**keys)
    write(events(200, 400))
    assert train(**keys) == 400


@pytest.mark.slow
@pytest.mark.parametrize(
    ("export", "order_by", "examples"),
    [
        (events(100, 700), None, None),
        (events(550, 900)[::-1], None, None),
        (events(550, 900)[::-1], "ts", 900),
        (events(550, 900), None, 900),
    ],
    ids=["rolling", "newest first", "sorted by the job", "within the window"],
)
def test_overlap_is_rejected_unless_deduplication_remembers_all_of_it(export, order_by, examples):
    source = JOB["source"] | {"unique": {"column": "ts", "within": "100s"}, "order_by": order_by}
    keys = {"source": source, "train": {"batch_size": 10}}
    write(events(0, 600))
    train(**keys)
    write(export, "next.csv")
    outcome = train(**keys)
    assert outcome == examples if examples else "too old for source.unique.within" in outcome


@pytest.mark.parametrize("workers", [1, 2])
def test_exports_that_one_run_finds_stop_it_until_one_is_removed(workers):
    keys = {"train": {"workers": workers, "active_workers": "all"}}
    write(FIRST_EXPORT, "export.csv")
    write(events(0, LONG), "export (1).csv")
    assert "Remove one of the two files" in train(**keys)
    Path("data/export.csv").unlink()
    assert train(**keys) == LONG


@pytest.mark.parametrize("step", [1, -1], ids=["oldest first", "newest first"])
def test_exports_that_one_run_finds_may_overlap_if_duplicates_meet_within_the_window(step):
    source = JOB["source"] | {"unique": {"column": "ts", "within": "100s"}}
    write(events(0, 600)[::step])
    write(events(100, 700)[::step], "next.csv")
    outcome = train(source=source)
    assert outcome == 700 if step == 1 else "too old for source.unique.within" in outcome


@pytest.mark.parametrize("is_one_run", [False, True])
@pytest.mark.parametrize("within", ["100s", "1h"])
def test_overlap_must_be_within_a_window_that_counts_records(within, is_one_run):
    keys = {
        "source": JOB["source"] | {"unique": {"column": "ts", "within": within}},
        "event_time": {"records_per_s": 1},
    }
    write(events(0, 600))
    if not is_one_run:
        train(**keys)
    write(events(100, 700), "next.csv")
    outcome = train(**keys)
    assert outcome == 700 if within == "1h" else "too old for source.unique.within" in outcome


def test_exports_may_overlap_by_any_distance_if_events_have_no_time():
    keys = {"source": JOB["source"] | {"unique": "ts"}, "event_time": None}
    write(events(0, 600))
    train(**keys)
    write(events(0, 700)[::-1], "next.csv")
    assert train(**keys) == 700


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("name", ["log.csv", "next.csv"])
@pytest.mark.parametrize(
    "unique", [None, {"column": "ts", "within": "100s"}], ids=["all", "unique"]
)
def test_followed_job_rejects_a_repeat_of_a_file_from_the_same_run(caplog, workers, name, unique):
    keys = {
        "source": JOB["source"] | {"follow": True, "unique": unique},
        "train": {"workers": workers, "active_workers": "all"},
    }
    Path("job.yaml").write_text(json.dumps(JOB | keys))
    write(events(0, 600))
    write(events(100, 700), ".export")
    stop = threading.Event()

    def export_once_trained(progress):
        if progress.examples == 600 and Path("data/.export").exists():
            Path("data/.export").rename(f"data/{name}")
        if progress.examples > 600 or "repeats records" in caplog.text:
            stop.set()

    plan = resolve_plan(load_job(Path("job.yaml")))
    with LocalRun(plan, clock=SystemClock(), serve=False, on_progress=export_once_trained) as run:
        assert run.run(stop).examples == 600
    assert "repeats records" in caplog.text


@pytest.mark.parametrize("is_one_run", [False, True])
@pytest.mark.parametrize("clicks", [0, 1, 20])
def test_daily_files_without_event_times_may_be_equal_if_they_have_few_clicks(is_one_run, clicks):
    for day in 1, 2:
        rows = [row | {"click": int(n < clicks)} for n, row in enumerate(users_on(day, 50))]
        write(rows, f"day-{day}.csv")
        if day == 2 or not is_one_run:
            outcome = train(event_time=None)
    assert outcome == 100 if clicks < 20 else "repeats records" in outcome


def test_model_without_event_times_trains_on_similar_files_of_one_name():
    model = trilith.Model("logistic", features=["item"], label="click")
    for day in 1, 2:
        Path(f"data/{day}").mkdir()
        write(users_on(day), f"{day}/log.csv")
        model.partial_fit(f"data/{day}/log.csv")
    assert sum(model.history["examples"].to_pylist()) == 600


def as_libsvm(rows):
    return "".join(f"{row['click']} {row['ts'] % 9_973}:1 9999:1\n" for row in rows).encode()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "encode", "keys"),
    [
        ("tfrecord", tfrecords, {}),
        (
            "libsvm",
            as_libsvm,
            {
                "event_time": None,
                "label": {"column": "label"},
                "features": [{"name": "ids_all", "kind": "multi_valued"}],
            },
        ),
    ],
    ids=["tfrecord", "libsvm"],
)
def test_other_formats_are_checked(kind, encode, keys):
    keys = keys | {"source": {"format": kind, "path": "data"}}
    write(FIRST_EXPORT, "log", encode)
    train(**keys)
    write(events(0, LONG), "log", encode)
    assert CHANGED in train(**keys)
    write(LATE + FIRST_EXPORT, "log", encode)
    assert "repeats records" in train(**keys)
    write(FIRST_EXPORT + LATE, "log", encode)
    assert train(**keys) == LONG


def test_model_and_its_copies_reject_a_rewritten_file():
    write(FIRST_EXPORT)
    model = trilith.Model(features=["item"], label="click", time="ts").fit("data/log.csv")
    model.save("saved")
    write(events(0, LONG))
    for copy in model, trilith.load("saved"), pickle.loads(pickle.dumps(model)):  # noqa: S301
        with pytest.raises(SourceError, match=CHANGED):
            copy.partial_fit("data/log.csv")

    write(FIRST_EXPORT + events(LONG, LONG + 100))
    model.partial_fit("data/log.csv")
