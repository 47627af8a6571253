"""A model with `bandit` learns from its own choices, and works with the rest of a job."""

from __future__ import annotations

import pickle

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import trilith
from trilith.api.model_keys import job_from_keys
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_job_config
from trilith.model.bandit.regression import HEAD_PRIORS, WEIGHT_PRIORS
from trilith.model.features.lookup import LookupBuilder
from trilith.serving.predict.query import Query

pytestmark = pytest.mark.system

BANDIT = {"item": "item"}
ITEMS = [{"item": item} for item in range(3)]


def visits(n, seed=1):
    """Return a random log in which each item suits one third of the incomes."""
    rng = np.random.default_rng(seed)
    share, item = rng.random(n), rng.integers(3, size=n)
    return {
        "income": np.exp(20 * share),
        "device": rng.choice(["phone", "web"], n),
        "item": item,
        "click": (item == (3 * share).astype(int)).astype(int),
    }


def job_keys(**keys):
    features = [{"name": name, "kind": "categorical"} for name in ("device", "item")]
    source = {"format": "parquet", "path": "data"}
    usual = {"job": "b", "source": source, "label": {"column": "click"}, "features": features}
    return usual | {"bandit": BANDIT} | keys


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["logistic", "fake_negative_weighted"])
# Fake negatives arrive before their positives, so these rows really are grouped by label.
@pytest.mark.filterwarnings("ignore:.*the order of the rows predicts")
def test_bandit_learns_a_numeric_context_from_its_own_choices(loss):
    model, rng = trilith.Model(label="click", bandit=BANDIT, loss=loss), np.random.default_rng(1)
    clicks = []
    for _ in range(20):
        shown = []
        for share in rng.random(25):
            context = {"income": np.exp(20 * share)}
            [item] = model.choose(context, ITEMS, request_id=len(clicks)).candidates
            clicks.append(int(item == int(3 * share)))
            shown.append(context | {"item": item, "click": clicks[-1]})
        if loss != "logistic":
            shown = [record | {"click": 0} for record in shown] + [
                record for record in shown if record["click"]
            ]
        model.partial_fit(shown)
    assert np.mean(clicks[-150:]) > 0.8


def test_item_uncertainty_is_higher_in_an_unseen_context():
    log = {"device": ["web"] * 400, "item": [0] * 400, "click": [0, 1] * 200}
    model, bound = trilith.Model(label="click", bandit=BANDIT).fit(log), trilith.Ucb()
    seen, unseen = (
        model.choose({"device": device}, ITEMS[:1], explore=trilith.Explore(bound))
        for device in ("web", "phone")
    )
    assert unseen.scores - unseen.greedy_scores > 2 * (seen.scores - seen.greedy_scores)


@pytest.mark.parametrize(
    ("entry", "values"),
    [
        ({"kind": "categorical"}, ["a", "b"]),
        ({"kind": "categorical", "attribute_of": "item"}, ["a", "b"]),
        ({"kind": "multi_valued", "pooling": "mean"}, [["a", "c"], ["b"]]),
        ({"kind": "numeric"}, [1.0, 50.0]),
        ({"kind": "vector", "size": 12}, np.eye(12)[:2].tolist()),
    ],
)
def test_new_item_is_scored_from_its_attributes(entry, values):
    features = {"user": "categorical", "item": "categorical", "trait": entry}
    listed = {} if "attribute_of" in entry else {"attributes": ["trait"]}
    log = [
        {"user": user, "item": item, "trait": values[item % 2], "click": int(user == item % 2)}
        for user, item in np.random.default_rng(1).integers([2, 60], size=(600, 2)).tolist()
    ]
    model = trilith.Model(label="click", features=features, bandit=BANDIT | listed).fit(log)
    new = [{"user": user, "item": 99, "trait": value} for user in (0, 1) for value in values]
    np.testing.assert_allclose(model.predict(new), [1, 0, 0, 1], atol=0.25)


def test_shards_and_restarts_do_not_change_the_model(tmp_path):
    model = trilith.Model(label="click", bandit=BANDIT).fit(visits(600))
    model.save(tmp_path / "saved")
    sharded = trilith.Model(label="click", bandit=BANDIT, shards=3).fit(visits(600))
    copies = [sharded, trilith.load(tmp_path / "saved"), pickle.loads(pickle.dumps(model))]  # noqa: S301
    for variant in model, *copies:
        variant.partial_fit(visits(100, 2)).learn_one({"income": 5.0, "item": 0}, 1)
    for variant in copies:
        np.testing.assert_array_equal(variant.predict(visits(50, 3)), model.predict(visits(50, 3)))


def test_bandit_works_with_statistics_histories_calibration_and_recommend():
    features = {"income": "numeric", "device": "categorical", "item": "categorical"}
    model = trilith.Model(
        label="click",
        time={"records_per_s": 1},
        features=features | {"past": {"kind": "history", "of": "item", "by": "device"}},
        bandit=BANDIT,
        statistics="auto",
        calibration={},
        serve={"recommend": {"item": "item"}},
    ).fit(visits(2_000))
    for item, income in enumerate(np.exp([3, 10, 17])):
        context = {"income": income, "device": "web"}
        assert model.recommend(context, 1, include_had=True, request_id=1).items == (str(item),)


def test_bandit_needs_no_context_and_corrects_position_bias():
    rng = np.random.default_rng(1)
    item = rng.integers(2, size=4_000)
    position = item ^ (rng.random(4_000) < 0.2)
    click = rng.random(4_000) < np.array([0.4, 0.6])[item] / (1 + 4 * position)
    log = {"item": item, "position": position, "click": click}
    worse, better = trilith.Model(label="click", bandit=BANDIT).fit(log).predict(ITEMS[:2])
    assert better > worse


@pytest.mark.slow
def test_several_workers_train_as_accurately_as_one_worker(tmp_path):
    rng = np.random.default_rng(1)
    for part in range(8):
        columns = {f"c{at}": rng.integers(3, size=2_000) for at in range(12)}
        item = rng.integers(3, size=2_000)
        click = rng.random(2_000) < np.where(item == columns["c0"], 0.6, 0.2)
        log = pa.table(columns | {"item": item, "click": click, "at": [1_700_000_000] * 2_000})
        pq.write_table(log, tmp_path / f"{part}.parquet")
    keys = job_keys(
        source={"format": "parquet", "path": str(tmp_path)},
        features=[{"name": name, "kind": "categorical"} for name in (*columns, "item")],
        event_time={"column": "at", "unit": "s"},
    )
    errors = []
    for workers in 1, 8:
        job = trilith.Job(
            keys | {"train": {"workers": workers, "active_workers": "all", "shards": 2}}
        )
        job.train()
        errors.append(np.mean((job.model.predict(log) - click) ** 2))
    assert errors[1] < 1.05 * errors[0]


def test_priors_pushed_out_of_bounds_by_concurrent_workers_are_clamped():
    predictor = (
        trilith.Model(label="click", bandit=BANDIT).fit(visits(100))._fitted.engine.predictor
    )
    batch = predictor.build_batch(
        Query(pa.record_batch(visits(5)), pa.record_batch({"no": [0]}), 0)
    )
    inputs, _ = predictor.inputs(batch, LookupBuilder(predictor.spec.tables))
    logits = []
    for logarithm in 5, 30:
        inputs.dense[WEIGHT_PRIORS][:] = inputs.dense[HEAD_PRIORS][:] = logarithm
        logits.append(predictor.make_model().forward(inputs))
    np.testing.assert_array_equal(*logits)


def test_crosses_and_heads_inherit_expiry_and_admission(tmp_path):
    features = [
        {"name": "user", "kind": "categorical", "ttl": "1h", "admission": {"after": 3}, "slot": 3},
        {"name": "item", "kind": "categorical", "ttl": "2h", "admission": {"after": 5}},
    ]
    keys = job_keys(features=features, event_time={"records_per_s": 1})
    plan = resolve_job_config(job_from_keys(keys, tmp_path))
    slots = {policy.slot: policy for table in plan.shards[0].tables for policy in table.slots}
    user, item, head, cross = (
        slots[feature.slot] for feature in plan.examples.features.fid_features
    )
    assert len(slots) == 4
    assert (head.ttl_s, head.admission) == (7_200, item.admission)
    assert (cross.ttl_s, cross.admission) == (3_600, user.admission)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"model": {"kind": "fm"}}, "has its own model"),
        ({"bandit": {"item": "itme"}}, "not a categorical feature"),
        ({"bandit": BANDIT | {"attributes": ["price"]}}, "not another feature"),
        ({"label": {"column": "click", "loss": "squared"}}, "0 or 1"),
        ({"train": {"passes": 2}}, "overconfident"),
        ({"tables": {"heads": {"optimizer": {"kind": "adam"}}}}, "leave optimizer out"),
        ({"tables": {"default": {"served_as": "int8"}}}, "need float32"),
        ({"cluster": {"staleness": 2}}, "leave staleness out"),
    ],
)
def test_inapplicable_settings_are_rejected(keys, message, tmp_path):
    with pytest.raises(JobFileError, match=message):
        job_from_keys(job_keys(**keys), tmp_path)


def test_the_first_batch_does_not_dominate_the_progressive_loss():
    rng = np.random.default_rng(0)
    item = rng.integers(3, size=1_000)
    log = {"item": item, "click": rng.random(1_000) < np.where(item, 0.01, 0.15)}
    metrics = trilith.Model(label="click", bandit=BANDIT).fit(log).metrics
    assert metrics["normalized_entropy"] < 1
