"""Files without event times are shuffled if their order is not random, and each record is still read once."""

import gzip
import json
import tempfile
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv as pv
import pyarrow.parquet as pq
import pytest

import trilith
from tests.ingest.sources.tf_examples import tfrecords
from tests.job.passes import iter_passes
from trilith.api.model_keys import job_from_keys
from trilith.base.clock import SystemClock
from trilith.cluster.coordinator.partitions.ownership import Partitions
from trilith.cluster.coordinator.partitions.parallelism import Parallelism
from trilith.cluster.coordinator.partitions.sharing import Sharing
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.file_access.parts import FilePart
from trilith.ingest.sources.ordering import shuffled
from trilith.job.errors import JobFileError
from trilith.job.model_spec import TrainedModel
from trilith.job.opening.stream import open_stream
from trilith.job.planner import resolve_plan
from trilith.ps.store.description import describe_model
from trilith.tools.report.run import Run
from trilith.worker.accounting.quarantine import Quarantine
from trilith.worker.stream import merge, reader
from trilith.worker.stream.reader import StreamRequest

FEATURES = [{"name": "x", "kind": "numeric"}, {"name": "city", "kind": "categorical"}]


def table(rows, by=None, seed=0):
    """Return rows with distinct values of x, which predicts the label."""
    rng = np.random.default_rng(seed)
    x, city = rng.permutation(rows) + seed * rows, rng.integers(rows // 20, size=rows)
    y = (rng.random(rows) < 0.1 + 0.6 * (x % rows) / rows).astype(int)
    columns = pa.table({"x": x, "city": [f"c{number}" for number in city], "y": y})
    return columns.sort_by(by) if by else columns


def write(path, rows):
    path.parent.mkdir(exist_ok=True)
    if path.suffix == ".parquet":
        pq.write_table(rows, path)
    elif path.name == "part-0":
        path.write_bytes(tfrecords(rows.to_pylist()))
    elif path.suffix == ".gz":
        path.write_bytes(gzip.compress("\n".join(map(json.dumps, rows.to_pylist())).encode()))
    else:
        pv.write_csv(rows, path, pv.WriteOptions(quoting_style="none"))


def job_keys(folder, source=(), **keys):
    return {
        "job": "table",
        "source": {"format": "csv", "path": str(folder / "data"), **dict(source)},
        "label": {"column": "y"},
        "features": FEATURES,
        "model": {"kind": "logistic"},
        **keys,
    }


def plan_of(folder, source=(), at=None, **keys):
    """Return the plan of a job whose store has the offsets `at`."""
    plan = resolve_plan(job_from_keys(job_keys(folder, source, **keys), folder), only_trains=True)
    plan.source.resume(at or {}, 0)
    plan.source.match_partitions(list(at or {}))
    return plan


def read(plan, at=None, column="x", most=np.inf):
    """Return a column of the stream from the offsets `at`, and the offsets after at least `most` records."""
    at, values = dict(at or {}), []
    for _, stream in iter_passes(plan, StreamRequest(plan.source.partitions(), [at.copy()])):
        for batch in stream:
            values += map(int, batch.columns[column].to_pylist())
            at |= {span.partition: span.end for span in batch.spans}
            if len(values) >= most:
                return values, at
    return values, at


def is_shuffled(plan):
    return all(FilePart.from_name(name).order for name in plan.source.partitions())


@pytest.mark.parametrize(
    ("name", "kind"),
    [("a.csv", "csv"), ("a.parquet", "parquet"), ("a.jsonl.gz", "jsonl"), ("part-0", "tfrecord")],
)
def test_file_larger_than_the_buffers_is_mixed_evenly_and_resumes_in_the_same_order(
    tmp_path, monkeypatch, name, kind
):
    write(tmp_path / "data" / name, table(30_000, "x"))
    whole, _ = read(plan_of(tmp_path, {"format": kind}))
    assert sorted(whole) == list(range(30_000))
    assert abs(np.reshape(whole, (30, -1)).mean(axis=1) - 15_000).max() < 1_000
    for size in ("_HELD_BYTES", "_SPOOLED_BYTES"):
        monkeypatch.setattr(shuffled, size, 1)
    first, at = read(plan_of(tmp_path, {"format": kind}), most=11_000)
    # The partition's name holds the order, so later settings cannot change it.
    later = plan_of(tmp_path, {"format": kind, "shuffle": False}, at, train={"seed": 9})
    assert first + read(later, at)[0] == whole


@pytest.mark.parametrize(("rows", "by"), [(100, "y"), (2_000, "city"), (2_000, "x")])
def test_only_files_that_are_sorted_or_grouped_are_shuffled_by_default(tmp_path, rows, by):
    write(tmp_path / "data" / "a.csv", table(rows, by))
    assert is_shuffled(plan_of(tmp_path))
    assert not is_shuffled(plan_of(tmp_path, {"shuffle": False}))
    write(tmp_path / "data" / "a.csv", table(rows))
    assert read(plan_of(tmp_path))[0] == table(rows)["x"].to_pylist()
    assert is_shuffled(plan_of(tmp_path, {"shuffle": True}))


def in_lists(values):
    return pa.LargeListArray.from_arrays(np.arange(len(values) + 1), values)


@pytest.mark.parametrize(
    "encode",
    [
        pc.dictionary_encode,
        pc.run_end_encode,
        lambda cities: in_lists(cities.dictionary_encode()),
        lambda cities: in_lists(cities.cast(pa.string_view())),
    ],
    ids=["dictionary", "runs", "lists of a dictionary", "lists of views"],
)
def test_encoded_column_is_shuffled_without_a_copy_for_each_bucket(tmp_path, encode):
    cities = pa.array([f"{number:0100}" for number in range(40_000)])
    rows = pa.table({"x": np.arange(40_000), "city": encode(cities), "y": np.arange(40_000) % 2})
    (tmp_path / "data").mkdir()
    with pa.ipc.new_file(tmp_path / "data" / "a.arrow", rows.schema) as file:
        file.write_table(rows)
    features = [FEATURES[0], {"name": "city", "kind": "multi_valued"}]
    plan = plan_of(tmp_path, {"format": "arrow"}, features=features)
    assert is_shuffled(plan)
    chunks = [chunk.columns for chunk in plan.source.read(*plan.source.partitions(), 0)]
    assert sum(chunk.get_total_buffer_size() for chunk in chunks) < 2 * cities.nbytes
    found = pa.Table.from_batches(chunks).sort_by("x")["city"].to_pylist()
    assert found == rows["city"].to_pylist()


def test_few_positives_at_the_end_of_a_long_file_are_noticed(tmp_path):
    y = np.arange(400_000) >= 399_800
    write(tmp_path / "data" / "a.parquet", table(400_000).set_column(2, "y", [y]))
    assert is_shuffled(plan_of(tmp_path, {"format": "parquet"}))


@pytest.mark.parametrize(
    "keys",
    [
        {"event_time": {"column": "x", "unit": "s"}, "source": {"follow": True}},
        {"event_time": {"records_per_s": 10}},
        {"source": {"order_by": "x"}},
        {"source": {"follow": True}},
    ],
    ids=str,
)
def test_job_with_an_order_keeps_it_and_cannot_ask_for_a_shuffle(tmp_path, keys):
    write(tmp_path / "data" / "a.csv", table(500, "y"))
    assert not is_shuffled(plan_of(tmp_path, **keys))
    with pytest.raises(JobFileError, match="leave shuffle out"):
        plan_of(tmp_path, **keys | {"source": {**keys.get("source", {}), "shuffle": True}})


@pytest.mark.parametrize("files", [2, 12])
def test_files_of_one_class_each_are_interleaved_by_one_worker(tmp_path, monkeypatch, files):
    for module in (merge, reader):
        monkeypatch.setattr(module, "MOST_MIXED", 6)
    rows = table(12_000).set_column(2, "y", [np.arange(12_000) // 9_000])
    for number, own in enumerate(np.array_split(np.arange(9_000), files // 2)):
        write(tmp_path / "data" / f"a{number}.csv", rows.take(own))
    for number, own in enumerate(np.array_split(np.arange(9_000, 12_000), files // 2)):
        write(tmp_path / "data" / f"b{number}.csv", rows.take(own))
    labels, _ = read(plan := plan_of(tmp_path), column="y")
    assert np.reshape(labels, (12, -1)).mean(axis=1) == pytest.approx(0.25, abs=0.05)
    first, at = read(plan, most=7_000)
    assert first + read(plan_of(tmp_path, at=at), at)[0] == read(plan)[0]
    partitions = Partitions(plan.source, (notes := []).append)
    assert partitions.names(()) == partitions.names(())
    assert takes_turns(plan)
    assert ["source.shuffle: false" in note for note in notes] == [True]


@pytest.mark.parametrize(
    "keys", [{}, {"label": None, "negatives": {"draw": {"columns": ["city"]}}}]
)
def test_drift_that_a_shuffle_hides_is_reported_even_with_drawn_negatives(tmp_path, keys):
    write(tmp_path / "data" / "a.csv", table(12_000, "x"))
    partitions = Partitions(plan_of(tmp_path, {"shuffle": True}, **keys).source, print)
    partitions.names(())
    assert "x" in partitions.drifting


@pytest.mark.parametrize(
    ("labels", "is_drifting"),
    [
        (np.arange(12_000) // 9_000, False),
        (np.arange(12_000) // 3_000 % 2, False),
        (np.random.default_rng(0).random(12_000) < np.linspace(0, 1, 12_000), True),
        (np.random.default_rng(0).normal(np.linspace(0, 3, 12_000)), True),
    ],
    ids=["sorted", "two sorted files", "rising rate", "rising amounts without ties"],
)
def test_labels_in_long_blocks_are_no_drift(tmp_path, labels, is_drifting):
    write(tmp_path / "data" / "a.csv", table(12_000).set_column(2, "y", [labels * 1.0]))
    plan = plan_of(tmp_path, {"shuffle": True}, label={"column": "y", "loss": "squared"})
    partitions = Partitions(plan.source, print)
    partitions.names(())
    assert ("y" in partitions.drifting) == is_drifting


def takes_turns(plan):
    sharing = Sharing(plan.source, plan.train, plan.examples.event_time)
    limits = Parallelism(replace(plan.train, active_workers="all"), None)
    return sharing.choose(plan.source.partitions(), limits, 2)[1]


def test_worker_with_its_own_source_reads_the_partition_that_it_was_assigned(tmp_path):
    for seed in range(2):
        write(tmp_path / "data" / f"{seed}.csv", table(1_000, "y", seed))
    name = plan_of(tmp_path).source.partitions()[1]
    [(_, stream)] = iter_passes(plan_of(tmp_path), StreamRequest([name], [{}]))
    values = [int(x) for batch in stream for x in batch.columns["x"].to_pylist()]
    assert values == [x for x in read(plan_of(tmp_path))[0] if x >= 1_000]


def test_files_that_are_alike_keep_their_workers(tmp_path):
    for seed in range(3):
        write(
            tmp_path / "data" / f"{seed}.csv",
            table(2_000).take(np.arange(seed, 2_000, 3)).sort_by("y"),
        )
    partitions = Partitions((plan := plan_of(tmp_path)).source, print)
    assert len(partitions.names(())) == 3
    assert is_shuffled(plan)
    assert not takes_turns(plan)


def test_appended_records_and_new_files_are_trained_on_once_in_each_pass(tmp_path):
    old, new = table(3_000, "y"), table(3_000, "y", seed=1)
    write(tmp_path / "data" / "a.csv", old)
    first, at = read(plan_of(tmp_path), most=1_000)
    write(tmp_path / "data" / "a.csv", pa.concat_tables([old, new]))
    write(tmp_path / "data" / "b.csv", table(3_000, "y", seed=2))
    assert is_shuffled(plan := plan_of(tmp_path, at=at, train={"passes": 2}))
    assert sorted(first + read(plan, at)[0]) == sorted([*range(9_000)] * 2)


def test_following_a_file_finishes_its_shuffle_and_continues_in_order(tmp_path):
    write(tmp_path / "data" / "a.csv", old := table(3_000, "y"))
    first, at = read(plan_of(tmp_path), most=1_000)
    write(tmp_path / "data" / "a.csv", pa.concat_tables([old, new := table(3_000, "y", seed=1)]))
    source = plan_of(tmp_path, {"follow": True}, at).source
    rest, appended = (
        next(source.read(name, at.get(name, 0))).columns for name in source.partitions()
    )
    assert sorted([*first, *map(int, rest["x"].to_pylist())]) == list(range(3_000))
    assert [*map(int, appended["x"].to_pylist())] == new["x"].to_pylist()


def test_store_of_an_earlier_release_keeps_the_file_order_even_of_new_files(tmp_path):
    write(tmp_path / "data" / "a.csv", table(500, "x"))
    plan = plan_of(tmp_path)
    stored = describe_model(plan.shards)
    assert is_shuffled(plan.with_stored_model(TrainedModel(stored)))
    recipe = json.loads(stored.recipe)
    del recipe["shuffles"]
    earlier = TrainedModel(replace(stored, recipe=json.dumps(recipe)))
    assert read(plan.with_stored_model(earlier))[0] == list(range(500))


def test_label_encoding_is_found_after_a_long_run_of_one_class(tmp_path):
    write(
        tmp_path / "data" / "a.csv",
        table(20_000).set_column(2, "y", [1 + np.arange(20_000) // 17_000]),
    )
    assert plan_of(tmp_path).recipe.labels.value == {"y": "1/2"}


def test_delta_table_is_read_once_although_it_is_compacted_during_the_shuffle(tmp_path):
    deltalake = pytest.importorskip("deltalake")
    for seed in range(2):
        deltalake.write_deltalake(tmp_path / "data", table(3_000, "y", seed), mode="append")
    plan = plan_of(tmp_path, {"format": "parquet"})
    assert is_shuffled(plan)
    first, at = read(plan, most=2_000)
    deltalake.DeltaTable(tmp_path / "data").optimize.compact()
    rest, _ = read(plan_of(tmp_path, {"format": "parquet"}, at), at)
    assert sorted(first + rest) == list(range(6_000))


def test_slates_stay_whole_and_in_their_own_order(tmp_path):
    rows = table(3_000, "x").append_column("query", [np.arange(3_000) // 5])
    write(tmp_path / "data" / "a.csv", rows)
    slates = np.reshape(read(plan_of(tmp_path, slates={"column": "query"}))[0], (-1, 5))
    assert (slates % 5 == np.arange(5)).all()
    assert (np.ptp(slates, axis=1) == 4).all()
    assert abs(np.corrcoef(slates[:, 0], np.arange(600))[0, 1]) < 0.15


def test_quarantine_names_the_records_of_the_file(tmp_path):
    write(path := tmp_path / "data" / "a.csv", table(1_000, "x"))
    lines = path.read_text().splitlines()
    lines[1 + 10], lines[1 + 700] = "broken", "700,c1,maybe"
    path.write_text("\n".join(lines))
    plan = plan_of(tmp_path)
    [(_, stream)] = open_stream(plan, StreamRequest(plan.source.partitions(), [{}]))
    rejected = [record for prepared in stream for record in prepared.records.rejected]
    assert Quarantine(dead := tmp_path / "dead.jsonl").add(rejected) == 2
    assert {json.loads(line)["offset"] for line in dead.read_text().splitlines()} == {10, 700}
    assert Quarantine(dead).add(rejected) == 0
    assert Quarantine(dead).records == 2


def test_truncated_file_and_missing_temporary_folder_are_errors(tmp_path, monkeypatch):
    write(tmp_path / "data" / "a.csv", rows := table(20_000, "y"))
    _, at = read(plan_of(tmp_path), most=100)
    with monkeypatch.context() as patch:
        patch.setattr(shuffled, "_SPOOLED_BYTES", 1)
        patch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
        with pytest.raises(SourceError, match="set TMPDIR"):
            read(plan_of(tmp_path))
    write(tmp_path / "data" / "a.csv", rows[:15_000])
    with pytest.raises(SourceError, match="now has fewer"):
        read(plan_of(tmp_path, at=at), at)


@pytest.mark.system
def test_job_on_a_file_sorted_by_label_resumes_and_learns_as_much_as_a_model(tmp_path):
    rows, held_out = table(6_000, "y"), table(6_000)
    write(tmp_path / "data" / "a.csv", rows)
    job = trilith.Job(job_keys(tmp_path, store={"url": str(tmp_path / "store")}))
    job.train(max_examples=2_000)
    assert job.train().examples == 6_000
    model = trilith.Model("logistic", label="y", features={"x": "numeric", "city": "categorical"})

    def loss(trained):
        return np.mean((trained.predict(held_out) - held_out["y"].to_numpy()) ** 2)

    best = loss(model.fit(rows))
    assert loss(job.model) == pytest.approx(best, rel=0.02)
    job = trilith.Job(job_keys(tmp_path))
    job.train(rows)
    assert loss(job.model) == pytest.approx(best, rel=0.02)
    path = tmp_path / "data" / "a.csv"
    assert loss(model.fit(path)) == pytest.approx(best, rel=0.02)
    with pytest.warns(trilith.DataWarning, match="order of the rows"):
        assert loss(model.fit(path, shuffle=False)) > 1.1 * best


@pytest.mark.system
@pytest.mark.parametrize(("by", "drifts"), [("x", True), ("city", False), ("y", False)])
def test_the_verdict_reports_a_drift_that_the_shuffle_hides(tmp_path, by, drifts):
    write(tmp_path / "data" / "a.csv", table(6_000, by))
    job = job_from_keys(job_keys(tmp_path, store={"url": str(tmp_path / "store")}), tmp_path)
    for _ in ("first run", "resumed run"):
        with LocalRun(resolve_plan(job), clock=SystemClock(), serve=False) as run:
            final = run.run()
            verdict = Run("table", run.metrics, final, (), "").verdict
        assert verdict.text.startswith("Better than")
        assert ("MAY NOT HOLD ON LATER RECORDS" in verdict.text) == drifts
        assert ("(in x, y)" in verdict.text) == drifts
        assert verdict.good is True
