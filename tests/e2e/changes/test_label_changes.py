"""A trained model keeps each label's predictions if labels are added, removed, renamed or reordered."""

from __future__ import annotations

import importlib.util
import shutil
from dataclasses import replace

import msgpack
import numpy as np
import pytest

from tests.e2e.shop import ITEM, PRICE, USER, open_job_store, query, records, shop_job, train
from trilith.base.clock import SystemClock
from trilith.base.errors import IncompatibleModelError
from trilith.job import load_job
from trilith.job.spec_builder import build_spec
from trilith.migrations.labels import parse_statistics_variable
from trilith.model.loss import LOSSES
from trilith.ps.dense import slices
from trilith.ps.labels import statistics_variable
from trilith.ps.store.changes.label_change import describe_label_changes, label_sources
from trilith.ps.store.description import describe_model
from trilith.ps.store.manifest import manifest_from_fields, manifest_to_fields
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader
from trilith.ps.store.resume import ResumeSpec
from trilith.worker.learning.enrichment import NOT_SERVED

pytestmark = pytest.mark.system
needs_torch = pytest.mark.skipif(
    not importlib.util.find_spec("torch"), reason="needs the torch extra"
)

CLICK = {"column": "click"}
LIKE = {"column": "like"}
SPENT = {"column": "spent", "loss": "poisson"}
TAP = {"column": "click", "name": "tap"}

DEEPFM = {"kind": "deepfm", "dim": 4, "hidden": [8]}
MODULE = {
    "kind": "torch",
    "module": "tests.model.ranker_modules:Plain",
    "dim": 4,
    "served_by": "torch",
}
COUNTS = {
    "statistics": {"of": ["user"], "windows": ["10m", "1d"], "mean": ["age"]},
    "pairs": {"of": [["user", "item"]]},
    "calibration": {"memory": 100},
}
FEED = {"candidates": {"user": "user", "item": "item", "count_reloads": True}}
# A stacked regression gets its first stumps after 2,048 examples.
TRAINED = 2_400
RECORDS = [
    {**record, "like": int(record["age"] > record["user"]), "request_id": f"r{at}", "position": 0}
    for at, record in enumerate(records(3_200, items=20))
]


def write(folder, labels, *, count=TRAINED, shards=1, **keys):
    folder.mkdir(exist_ok=True)
    settings = {
        "features": [USER, ITEM, PRICE],
        "model": DEEPFM,
        "train": {"batch_size": 100, "shards": shards},
        **({"label": None, "labels": labels} if labels[1:] else {"label": labels[0]}),
    }
    return shop_job(folder, RECORDS[:count], **settings | keys)


def trained(folder, labels, **keys):
    """Run the job, and return the predictions of each label by its column."""
    job = write(folder, labels, **keys)
    train(job)
    return predict(job, labels)


def predict(job, labels):
    predictor = open_job_store(job).predictor(SystemClock())
    response = predictor.predict(query(predictor, {}, RECORDS[-200:]))
    values = [*response.heads.values()] or [response.probabilities]
    return {label["column"]: column for label, column in zip(labels, values, strict=True)}


def assert_kept(before, after, tolerance=1e-4):
    for column in before.keys() & after.keys():
        assert before[column].std() > 0.005, "the label has trained"
        assert after[column] == pytest.approx(before[column], abs=tolerance, rel=tolerance), column


def log_loss(predictions, column):
    labels = [record[column] for record in RECORDS[-200:]]
    return -np.log(np.where(labels, predictions[column], 1 - predictions[column])).mean()


def describe(folder, labels):
    return describe_model(build_spec(load_job(write(folder, labels, count=1))).shards)


@pytest.mark.slow
@pytest.mark.parametrize(
    "model",
    [
        pytest.param({**DEEPFM, "experts": 2}, id="experts"),
        pytest.param({**MODULE, "raw_logits": False}, id="module", marks=needs_torch),
    ],
)
def test_labels_keep_their_predictions_on_any_number_of_shards(tmp_path, monkeypatch, model):
    monkeypatch.setattr(slices, "MIN_SLICED_SIZE", 16)
    before = trained(tmp_path, [CLICK, SPENT], model=model, shards=2)

    for labels, shards in ([SPENT, CLICK], 2), ([LIKE, TAP, SPENT], 3), ([CLICK, LIKE], 1):
        assert_kept(before, trained(tmp_path, labels, model=model, shards=shards))


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["adam", "split_adagrad"])
def test_training_continues_as_if_the_labels_had_not_moved(tmp_path, optimizer):
    keys = {**COUNTS, "tables": {"default": {"optimizer": {"kind": optimizer}}}}
    before = trained(tmp_path / "same", [CLICK, SPENT, LIKE], **keys)
    shutil.copytree(tmp_path / "same", tmp_path / "moved")

    moved = [LIKE, TAP, SPENT]
    assert_kept(before, predict(write(tmp_path / "moved", moved, **keys), moved))

    # The first label stays first, because its rate sets how fast pair counts fade.
    moved = [TAP, LIKE, SPENT]
    expected = trained(tmp_path / "same", [CLICK, SPENT, LIKE], count=3_200, **keys)
    assert_kept(expected, trained(tmp_path / "moved", moved, count=3_200, **keys), 1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("label", "keys"),
    [
        pytest.param(CLICK, COUNTS, id="counts"),
        pytest.param(SPENT, {}, id="numeric"),
        pytest.param(
            CLICK, {"tables": {"default": {"optimizer": {"kind": "split_adagrad"}}}}, id="split"
        ),
        pytest.param(
            CLICK, {"model": {**MODULE, "raw_logits": False}}, id="module", marks=needs_torch
        ),
    ],
)
def test_a_single_label_gains_a_second_and_loses_it_again(tmp_path, label, keys):
    before = trained(tmp_path, [label], **keys)
    assert_kept(before, trained(tmp_path, [LIKE, label], **keys))
    assert_kept(before, trained(tmp_path, [label], **keys))

    untrained = trained(tmp_path, [label, LIKE], **keys)
    later = trained(tmp_path, [label, LIKE], count=3_000, **keys)
    assert log_loss(later, "like") < 0.9 * log_loss(untrained, "like")


def test_a_label_keeps_its_loss_without_the_counts_of_a_removed_label(tmp_path):
    before = trained(tmp_path, [LIKE, CLICK, SPENT], **COUNTS)
    # The other label used those counts, so the change needs consent.
    train(write(tmp_path, [CLICK, SPENT], **COUNTS), resume_from=ResumeSpec(accepts_change=True))
    after = trained(tmp_path, [CLICK, SPENT], **COUNTS)
    assert log_loss(after, "click") < 1.01 * log_loss(before, "click")


def test_a_warm_start_matches_the_labels(tmp_path):
    keys = {"pairs": COUNTS["pairs"]}
    before = trained(tmp_path / "old", [CLICK, SPENT, LIKE], **keys)

    source = {"store": str(tmp_path / "old" / "store"), "resume": True}
    assert_kept(before, trained(tmp_path / "resumed", [LIKE, TAP], init_from=source, **keys))

    # This job has its own stream, whose only record moves the weights a little.
    source["resume"] = False
    assert_kept(
        before, trained(tmp_path / "new", [LIKE, TAP], init_from=source, count=1, **keys), 0.1
    )


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::trilith.DataWarning")
@pytest.mark.parametrize("edit", [{"loss": "squared"}, {"given": "click"}])
def test_a_label_with_another_meaning_needs_a_new_name_or_a_reset(tmp_path, edit):
    before = trained(tmp_path / "renamed", [CLICK, SPENT])
    shutil.copytree(tmp_path / "renamed", tmp_path / "reset")

    job = write(tmp_path / "reset", [CLICK, SPENT | edit])
    with pytest.raises(IncompatibleModelError, match=r"label spent has another .* new `name`"):
        train(job)
    train(job, resume_from=ResumeSpec(reset=("labels.click:logistic,spent:poisson",)))

    del before["spent"]
    assert_kept(before, trained(tmp_path / "renamed", [CLICK, {**SPENT, **edit, "name": "amount"}]))


@pytest.mark.slow
def test_experts_cannot_shrink_to_one_label(tmp_path):
    model = {**DEEPFM, "experts": 2}
    before = trained(tmp_path, [CLICK, LIKE], model=model)
    with pytest.raises(IncompatibleModelError, match=r"labels click, like .* `weight: 0`"):
        trained(tmp_path, [CLICK])
    assert_kept(before, trained(tmp_path, [CLICK, {**LIKE, "weight": 0}], model=model))


def test_waiting_predictions_are_not_attributed_to_another_label(tmp_path):
    labels = [{**label, "delay": "1m"} for label in (CLICK, LIKE)]
    train(write(tmp_path, labels, count=400, train={"max_examples": 200}))

    _, progress = train(write(tmp_path, labels[::-1], count=400, train={"max_unusable": None}))
    assert progress.quarantined.keys() == {NOT_SERVED}


@needs_torch
def test_reordered_raw_logits_get_another_fingerprint(tmp_path):
    def fingerprint(labels):
        train(job := write(tmp_path, labels, count=200, model={**MODULE, "raw_logits": True}))
        return open_job_store(job).spec.shards[0].model

    assert fingerprint([CLICK, LIKE]) != fingerprint([LIKE, CLICK])


def test_a_feed_with_a_second_label_keeps_its_scorer_and_click_regression(tmp_path):
    def run(labels):
        train(job := write(tmp_path, labels, count=600, **FEED))
        stored = open_job_store(job)
        dense = CheckpointReader(stored.location, stored.manifest).dense()
        return {name: value.weights for name, value in dense.items()}

    before = run([CLICK])
    after = run([TAP, LIKE])
    assert before["clicks"][:, 0].any()
    assert np.array_equal(after["tap.out"], before["mlp.out.weight"])
    assert sorted(after["clicks"][:, 0]) == sorted([*before["clicks"][:, 0], 0])


@pytest.mark.parametrize(
    ("labels", "keys"),
    [
        ([CLICK], {}),
        ([TAP, {**SPENT, "given": "tap"}], {}),
        pytest.param([SPENT, CLICK], {"model": {**MODULE, "raw_logits": True}}, marks=needs_torch),
        pytest.param(
            [TAP, LIKE], {"model": {**MODULE, "raw_logits": True}, **FEED}, marks=needs_torch
        ),
    ],
)
def test_the_labels_of_an_earlier_release_are_recovered(tmp_path, labels, keys):
    train(job := write(tmp_path, labels, count=200, **keys))
    manifest = open_job_store(job).manifest
    current = manifest.description

    earlier = replace(current, definition=b"", labels=None, label_targets=())
    fields = msgpack.unpackb(
        msgpack.packb(manifest_to_fields(replace(manifest, description=earlier)))
    )
    recovered = manifest_from_fields(fields, "manifest").description
    assert recovered.labels == current.labels
    assert describe_label_changes(recovered, current) == []


@pytest.mark.parametrize(
    ("old", "new", "sources", "note"),
    [
        ([CLICK], [LIKE], (0,), "label changed: like has another column"),
        ([LIKE, CLICK], [CLICK], (1,), "the predictions of click change"),
        ([CLICK, LIKE], [TAP, LIKE], (0, 1), "label renamed: click is now tap"),
        ([CLICK, LIKE], [CLICK, SPENT], (0, None), "labels removed: like"),
        ([CLICK, LIKE], [LIKE, CLICK], (1, 0), "the first label is now like"),
        ([CLICK, LIKE], [TAP, CLICK], (None, 0), "labels added: tap"),
        ([TAP, LIKE], [{**LIKE, "name": "tap"}, CLICK], (1, 0), "like is now tap"),
    ],
)
def test_labels_are_matched_by_their_keys_and_then_by_name(tmp_path, old, new, sources, note):
    stored = describe(tmp_path, old)
    job = describe(tmp_path, new)
    assert label_sources(stored, job) == sources
    assert note in "\n".join(describe_label_changes(stored, job))


@pytest.mark.parametrize("loss", LOSSES)
def test_the_store_and_the_model_agree_on_the_name_of_the_label_statistics(tmp_path, loss):
    label = {"column": "spent", "loss": loss}
    assert (
        statistics_variable(describe(tmp_path, [label]).targets_by_label) == LOSSES[loss].variable
    )

    model = describe(tmp_path, [CLICK, label])
    name = statistics_variable(model.targets_by_label)
    assert name in model.dense
    assert parse_statistics_variable(name)["spent"].loss == loss
