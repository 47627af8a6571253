"""A job starts from files of embeddings and a state_dict, and a learning rate of 0 freezes a feature."""

import copy
import runpy
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml
from typer.testing import CliRunner

import trilith
from tests.conditions import until
from tests.e2e.jobs import job_text
from tests.e2e.served_models import plan_of
from tests.e2e.serving import serving
from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError
from trilith.cli.admin.app import app as ps_admin
from trilith.cli.app import app
from trilith.engine import importing
from trilith.ingest.log.writer import LogWriter
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.model.fids import make_fid
from trilith.ps.messages import RowGradients
from trilith.ps.optimizers import OPTIMIZERS
from trilith.ps.store.formats import base_format
from trilith.ps.store.records.serving_record import ModelSource
from trilith.ps.table import Table
from trilith.ps.table.spec import SlotPolicy, TableSpec

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore:the metrics are unreliable")]

ROWS = 600
VECTORS = np.random.default_rng(0).normal(0, 0.3, (30, 4)).astype(np.float32)
VECTORS[:, 0] = -0.0
LOG = {
    "user": np.arange(ROWS) % 7,
    "item": np.arange(ROWS) % 20,
    "ts": 1_700_000_000 + np.arange(ROWS),
    "click": np.random.default_rng(1).integers(0, 2, ROWS),
}


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(importing, "_CHUNK_FLOATS", 256)
    monkeypatch.setattr(base_format, "SECTION_BYTES", 256)
    Path("items").mkdir()
    write("log", **LOG)
    write("items/a", id=range(30), embedding=[*VECTORS])


def write(name, **columns):
    pq.write_table(pa.table(columns), f"{name}.parquet")


def keys_of(item=(), **keys):
    features = [{"name": name, "kind": "categorical"} for name in ("user", "item")]
    features[1].update(item)
    return {
        "label": {"column": "click"},
        "features": features,
        "model": {"kind": "fm", "dim": 4},
        "init_from": {"embeddings": {"item": "items"}},
    } | keys


def run(program, line, *, fails=False):
    result = CliRunner().invoke(program, line.split(), catch_exceptions=False)
    assert bool(result.exit_code) == fails, result.output
    return " ".join(result.output.split())


def train(records=ROWS, name="job", *, fails=False, **keys):
    job = {
        "job": name,
        "source": {"format": "parquet", "path": "log.parquet"},
        "event_time": {"column": "ts", "unit": "s"},
        "store": {"url": name},
        "admin": "off",
        "status_page": "off",
    }
    Path(f"{name}.yaml").write_text(yaml.safe_dump(job | keys_of(**keys)))
    return run(app, f"train {name}.yaml --plain --max-examples {records}", fails=fails)


def export(name="job", to="export"):
    run(ps_admin, f"snapshot create {to} -t {name}")
    run(ps_admin, f"export {to} {to} --format parquet -t {name}")
    rows = pq.read_table(f"{to}/rows-default.parquet").to_pylist()
    return {(row["feature"], row["name"] or row["id"]): row["weights"] for row in rows}


def fit(**keys):
    return trilith.Model(**keys_of(**keys)).fit(pa.table(LOG))


@pytest.mark.parametrize(
    "ids",
    [
        pa.array(range(-5, 25), pa.int8()),
        pa.array(range(2**64 - 30, 2**64), pa.uint64()),
        pa.array(["é" * 3 * n + "x" for n in range(30)], pa.large_string()).dictionary_encode(),
    ],
    ids=["int8", "uint64", "strings"],
)
@pytest.mark.filterwarnings("ignore:init_from has 0%")
def test_raw_ids_reach_their_shards_and_keep_their_names(ids):
    write("items/a", id=ids[:11], embedding=[*VECTORS[:11]])
    write("items/b", id=ids[11:], embedding=VECTORS[11:].tolist())
    train(0, item={"keep_names": True, "admission": {"after": 9}}, train={"shards": 3})
    expected = dict(zip(ids.to_pylist(), VECTORS.tolist(), strict=True))
    assert export() == {("item", str(raw)): [0, *vector] for raw, vector in expected.items()}
    rows = fit(item={"learning_rate": 0}).embeddings("item").to_pylist()
    vectors = {str(row["id"]): row["embedding"] for row in rows}
    assert [vectors[str(raw)] for raw in expected] == VECTORS.tolist()


def test_an_export_imports_again_into_other_slots_and_shards():
    write("items/b", id=["soup"], embedding=[VECTORS[0]])
    features = keys_of({"keep_names": True})["features"]
    cross = {"name": "both", "kind": "cross", "of": ["user", "item"]}
    train(features=[*features, cross])
    rows = export()
    start = {"embeddings": dict.fromkeys(["user", "item", "both"], "export")}
    keys = {"features": [*features[::-1], cross], "init_from": start, "train": {"shards": 2}}
    assert "has moved; give it slot" in train(0, "next", fails=True, **keys)
    keys["features"] = [*features, cross | {"slot": 9}]
    train(0, "next", **keys)
    assert export("next", "again") == rows
    train(ROWS, "next", **keys)
    assert export("next", "trained").keys() == rows.keys()


def test_the_ttl_starts_with_the_first_batch_and_a_restart_needs_no_files():
    keys = {"item": {"ttl": 300, "keep_names": True}, "train": {"batch_size": 50, "shards": 2}}
    train(0, **keys)
    Path("items/a.parquet").unlink()
    train(200, **keys)
    assert export()["item", "29"][1:] == VECTORS[29].tolist()
    train(**keys)
    assert len(export(to="later")) == 7 + 20


@pytest.mark.parametrize(
    ("raw", "vector", "message"),
    [
        ("x", [1.0] * 3, "b.parquet: ID 'x' has 3 values in `embedding` instead of 4"),
        ("x", None, "b.parquet: ID 'x' has no values"),
        *(("x", [0, 0, 0, v], "b.parquet: ID 'x' .* not finite") for v in (None, np.nan, 1e39)),
        (None, [1.0] * 4, "b.parquet: ID None is null"),
        ("7.0", [1.0] * 4, "ID '7' of item is in .*a.parquet and again in .*b.parquet"),
        ("ok", [1.0] * 4, "ID 'ok' of item is in .*b.parquet and again in .*b.parquet"),
    ],
)
def test_a_bad_row_is_reported_with_its_file_and_id(raw, vector, message):
    write("items/b", id=["ok", raw], embedding=[[0.0] * 4, vector])
    with pytest.raises(SpecError, match=message):
        fit()


def test_a_failed_import_leaves_no_model_and_a_hash_collision_is_no_duplicate():
    write("items/b", id=[7], embedding=[VECTORS[0]])
    assert "remove one row" in train(fails=True)
    run(app, "score job.yaml log.parquet --out scores.parquet", fails=True)
    write("items/b", id=["soup", str(twin := make_fid(0, "soup"))], embedding=[*VECTORS[:2]])
    assert "share a hash" in train(0)
    assert export()["item", twin][1:] == VECTORS[0].tolist()
    run(app, "score job.yaml log.parquet --out scores.parquet")


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"init_from": {"embeddings": {"itme": "items"}}}, "has itme; use one of"),
        ({"init_from": {"embeddings": {"item": "log.parquet"}}}, "needs the columns"),
        ({"init_from": {"embeddings": {"item": "job.yaml"}}}, "cannot import item"),
        ({"init_from": {"embeddings": {"item": "absent"}}}, "no such file"),
        ({"init_from": {"embeddings": {"item": "items"}, "store": "other"}}, "either a store"),
        ({"tables": {"default": {"capacity_rows": 29}}}, "raise its capacity_rows"),
        ({"item": {"learning_rate": 0, "ttl": "1d"}}, "cannot be relearned"),
    ],
)
def test_unsuitable_settings_are_rejected(keys, message):
    assert message in train(fails=True, **keys)


def test_the_share_of_imported_ids_is_reported_with_both_spellings_if_it_is_small():
    write("items/a", id=range(5, 35), embedding=[*VECTORS])
    output = train(0)
    assert "has 75% of the first 20 IDs of item" in output
    assert "spelling" not in output
    write("items/a", id=[*(f"i{n}" for n in range(28)), "0", "1.0"], embedding=[*VECTORS])
    message = "10% of the first 20 IDs of item; check the spelling: the records have '2', and the import has 'i0'"
    assert message in train(0, "next")
    with pytest.warns(trilith.DataWarning, match=message):
        fit()
    model, records = trilith.Model(**keys_of()), pa.table(LOG).to_pylist()
    for record in records[:99]:
        model.learn_one(record)
    with pytest.warns(trilith.DataWarning, match=message):
        model.learn_one(records[99])


def test_an_empty_stream_is_compared_once_it_has_records(tmp_path):
    Path("log.csv").write_text("user,item,click\n")
    source = {"format": "csv", "path": "log.csv", "follow": True}
    text = job_text(source=source, store={"url": "job"}, **keys_of())
    plan, notes = plan_of(ModelSource("", text, "job.yaml", str(tmp_path)), tmp_path), []
    with serving(plan, notify=notes.append):
        with Path("log.csv").open("a") as file:
            file.write("1,soup,0\n1,soup,1\n")
        until(lambda: any("have 'soup', and the import has '0'" in note for note in notes))


def test_a_feature_without_ids_is_reported_as_unchecked():
    write("log", **LOG | {"user": [None] * ROWS})
    output = train(0, init_from={"embeddings": {"item": "items", "user": "items"}})
    assert "100% of the first 20 IDs of item" in output
    assert "the first records lack IDs of user" in output


def test_a_log_that_begins_with_items_is_compared_once_it_has_users(tmp_path):
    keys = keys_of(init_from={"embeddings": {"user": "items"}}, store={"url": "job"})
    source, events = {"format": "log", "path": "events/all"}, {"path": "events"}
    Path("job.yaml").write_text(job_text(source=source, events=events, **keys))
    plan, notes = resolve_plan(load_job(tmp_path / "job.yaml"), follow=True), []
    start = importing.FileImport(plan, plan.init_from)
    with closing(LogWriter(tmp_path / "events/all", SystemClock())) as log:
        log.append(pa.record_batch({"item": [1, 2]}))
        assert not start.report_matches(plan, notes.append)
        log.append(pa.record_batch({"item": [1, 2], "user": [1, 99], "click": [0, 1]}))
        assert start.report_matches(plan, notes.append)
    assert notes == ["init_from has 50% of the first 2 IDs of user"]


@pytest.mark.parametrize("scale", [0, 0.03, 5])
def test_an_unsuitable_scale_is_named(scale):
    write("items/a", id=range(30), weight=[9] * 30, embedding=[[scale, -scale] * 2] * 30)
    with pytest.warns(trilith.DataWarning, match=f"item have a scale .* of {scale},"):
        fit()


def test_only_an_added_or_changed_init_from_is_reported_as_ignored():
    train(100, init_from=None)
    assert "init_from is ignored" in train(200)
    train(0, "next")
    assert "ignored" not in train(100, "next")
    assert "init_from is ignored" in train(200, "next", init_from={"store": "job"})


def test_a_replay_with_a_label_delay_can_be_resumed_once_it_has_finished():
    delayed = {"label": {"column": "click", "delay": "100s"}, "init_from": None}
    resume = {"store": "job", "resume": True}
    train(300, **delayed)
    assert "still waiting" in train(name="new", fails=True, init_from=resume)
    train(2 * ROWS, **delayed)
    train(name="new", init_from=resume)


def test_a_loaded_model_regains_no_deleted_id_from_other_records():
    write("log", **(log := LOG | {"friends": [[3, 4]] * ROWS}))
    friends = {"name": "friends", "kind": "sequence", "of": "user", "last": 2}
    train(features=[*keys_of()["features"], friends])
    run(ps_admin, "forget user 3 --yes -t job")
    loaded, later = trilith.load("job"), pa.table(log | {"ts": LOG["ts"] + ROWS})
    for model in (loaded, copy.deepcopy(loaded)):
        model.learn_one(later.to_pylist()[0])
        assert model.embeddings("user")["id"].to_pylist() == [0, 1, 2, 4, 5, 6]
        model.partial_fit(later)
        assert model.embeddings("user")["id"].to_pylist() == [0, 1, 2, 4, 5, 6]


def with_optimizer(kind):
    return {"default": {"optimizer": {"kind": kind} | ({"l2": 1} if "ftrl" in kind else {})}}


DEEP = {"kind": "deepfm", "dim": 4, "hidden": [4]}


@pytest.mark.parametrize(
    "keys",
    [
        *({"tables": with_optimizer(kind), "train": {"grain": "batch"}} for kind in OPTIMIZERS),
        {"tables": with_optimizer("ftrl"), "model": {"kind": "logistic"}},
        {"model": DEEP},
        {"model": DEEP, "train": {"shards": 2}},
    ],
    ids=str,
)
def test_frozen_rows_keep_their_bits(keys):
    write("items/a", id=range(30), weight=VECTORS[:, 1], embedding=[*VECTORS])
    model = fit(item={"learning_rate": 0}, **keys)
    rows = model.embeddings("item").to_pydict()
    assert rows["weight"] == VECTORS[:, 1].tolist()
    assert np.float32(rows.get("embedding", VECTORS)).tobytes() == VECTORS.tobytes()
    assert all(model.embeddings("user")["weight"].to_pylist())


@pytest.mark.parametrize("grain", ["example", "batch"])
def test_several_workers_keep_rows_frozen_until_the_job_changes(grain):
    write("log2", **LOG | {"click": 1 - LOG["click"]})
    keys = {"model": DEEP, "source": {"format": "parquet", "path": "log*.parquet"}}
    keys["train"] = {"workers": 2, "active_workers": "all", "shards": 2, "grain": grain}
    train(item={"learning_rate": 0, "admission": {"after": 2}}, **keys)
    rows = export()
    assert np.float32([rows["item", n][1:] for n in range(30)]).tobytes() == VECTORS.tobytes()
    train(2 * ROWS, **keys)
    assert export(to="later")["item", 3][1:] != VECTORS[3].tolist()


def test_a_sequence_does_not_train_or_rename_the_frozen_rows_that_it_shares():
    write("log", **LOG, past=[[25, 26]] * ROWS)
    past = {"name": "past", "kind": "sequence", "of": "item", "last": 2}
    train(features=[*keys_of({"learning_rate": 0})["features"], past])
    assert export()["item", 25] == [0, *VECTORS[25]]


def test_features_that_share_a_slot_can_name_the_same_export():
    write("log", **LOG, past=[[25, None, 26]] * ROWS)
    past = {"name": "past", "kind": "sequence", "of": "item"}
    features = [*keys_of()["features"], past, {"name": "own", "kind": "sequence", "column": "past"}]
    train(features=features)
    rows = export()
    start = {"embeddings": {feature["name"]: "export" for feature in features}}
    train(0, "next", features=features, init_from=start)
    assert export("next", "again") == rows


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_a_zero_gradient_does_not_move_imported_rows(kind):
    optimizer = OPTIMIZERS[kind]()
    penalties = {name: 2.0 for name in ("l1", "l2", "group_l21") if hasattr(optimizer, name)}
    slots = (SlotPolicy(0, learning_rate=0.3),)
    table = Table(TableSpec("default", 4, replace(optimizer, **penalties), slots=slots))
    fids = np.arange(30, dtype=np.uint64)
    table.load(importing._new_rows(table.spec, fids, VECTORS))
    table.push(RowGradients(fids, 0 * VECTORS, np.ones(30, np.uint32)), now_s=1)
    np.testing.assert_allclose(table.pull(fids), VECTORS, atol=1e-6)


MODULE = """
from torch import nn

class Ranker(nn.Sequential):
    def __init__(self, shapes):
        tied = nn.Linear(4, 4)
        super().__init__(tied, nn.BatchNorm1d(4), nn.Tanh(), tied, nn.Linear(4, 1))

    def forward(self, x):
        return super().forward(x.ids[:, 1])
"""


def test_a_module_predicts_as_it_did_in_pytorch():
    torch = pytest.importorskip("torch")
    Path("imported_ranker.py").write_text(MODULE)
    torch.manual_seed(0)
    module = torch.nn.Sequential(*runpy.run_path("imported_ranker.py")["Ranker"](None))
    module(inputs := torch.from_numpy(VECTORS[LOG["item"]]))  # moves the buffers
    state = module.state_dict()
    keys = {
        "model": {"kind": "torch", "module": "imported_ranker:Ranker", "dim": 4},
        "init_from": {"embeddings": {"item": "items"}, "state_dict": "state.pt"},
        "train": {"shards": 2},
    }
    keys["model"] |= {"served_by": "torch", "raw_logits": True}
    for saved, message in [
        (module, "not one file of tensors"),
        ({"model": state}, "not one file of tensors"),
        ({"other": torch.ones(1)}, "1.running_var is missing"),
        (state | {"other": torch.ones(1)}, "other is unexpected"),
        (state | {"other": state["4.bias"]}, "other is unexpected"),
        (state | {"4.weight": torch.ones(4, 1)}, "4.weight has the shape [4, 1] instead of [1, 4]"),
        (state | {"4.bias": torch.ones(1) / 0}, "4.bias has a value that is not finite"),
    ]:
        torch.save(saved, "state.pt")
        assert message in train(0, fails=True, **keys)
    copied = {key: tensor.clone() for key, tensor in state.items() if key != "0.bias"}
    torch.save(copied | {"0.weight": torch.ones(4, 4)}, "state.pt")  # 3.weight is tied, and wins
    write("log", **LOG | {"item": [None, *LOG["item"][1:]]})
    inputs[0] = 0  # an empty bag
    train(0, **keys)
    Path("state.pt").unlink()
    run(app, "score job.yaml log.parquet --out scores.parquet")
    expected = module.eval()(inputs).sigmoid()[:, 0].detach().numpy()
    np.testing.assert_allclose(pq.read_table("scores.parquet")["probability"], expected, atol=1e-6)
    train(**keys)
    write("items/b", id=[""], embedding=[VECTORS[1]])
    del keys["init_from"]
    assert "share a hash" not in train(0, "own", **keys)
    assert export("own")["item", make_fid(0, None)][1:] == VECTORS[1].tolist()
