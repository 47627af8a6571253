"""Pair counts let a linear model learn interactions, in every way that a job can run."""

import json

import numpy as np
import pytest

import trilith
from tests.cli.admin.commands import run as admin
from tests.cluster.recipes import rows, run
from tests.conditions import until
from tests.e2e.modeling.test_recipe import LOOP
from tests.e2e.shop import FIRST_S, ITEM, USER, shop_job, train
from trilith.job.errors import JobFileError
from trilith.model.features.pair_counts import PairCounts
from trilith.ps.store.resume import ResumeSpec

pytestmark = pytest.mark.system

# Neither the user nor the item says anything about a click alone.
LOG = [
    {"ts": FIRST_S + at, "page": at // 3, "user": user, "item": item, "click": (user + item) % 2}
    for at, (user, item) in enumerate(
        np.random.default_rng(1).integers(8, size=(3_000, 2)).tolist()
    )
]
PAIRED = {"features": [USER, ITEM], "model": {"kind": "logistic"}, "pairs": "auto"}
NUMBER = {"name": "item", "kind": "numeric", "transform": "sqrt"}
STORED = {"name": "size", "kind": "numeric", "column": "item", "attribute_of": "item"}
SQUARED = {"column": "click", "loss": "squared"}
SHAPES = {
    "regression on shards": {"label": SQUARED, "train": {"shards": 2, "batch_size": 250}},
    "regression on slates": {"label": SQUARED, "slates": {"column": "page"}, "statistics": "auto"},
    "delayed amounts": {"label": {"column": "click", "loss": "poisson", "delay": "1m"}},
    "no time": {"event_time": None},
    "shards": {"train": {"shards": 2}},
    "batches": {"train": {"grain": "batch"}},
    "slates and statistics": {"slates": {"column": "page"}, "statistics": "auto"},
    "delay": {"label": {"column": "click", "delay": "1m"}},
    "downsampling": {"negatives": {"keep": 0.5}},
    "number": {"features": [USER, NUMBER], "pairs": {"boundaries": {"item": [*range(8)]}}},
    "attribute": {
        "features": [USER, ITEM, STORED],
        "pairs": {"of": [["user", "size"]], "boundaries": {"size": [*range(8)]}},
    },
}


def paired_job(folder, log=LOG, **changes):
    return shop_job(folder, log, **PAIRED | {"train": {"batch_size": 250}} | changes)


def mean_error(job, log=LOG):
    """Return the mean absolute error of `trilith score` on the job's log."""
    out = job.with_name("scores.csv")
    out.unlink(missing_ok=True)
    result = run("score", job, job.with_name("log.jsonl"), "--out", out)
    assert result.exit_code == 0, result.output
    pairs = zip(rows(out), log, strict=True)
    return np.mean(
        [
            abs(float(row.get("probability") or row["prediction"]) - record["click"])
            for row, record in pairs
        ]
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", SHAPES)
def test_pair_counts_learn_an_interaction(tmp_path, name):
    log = LOG[:1_500]
    train(job := paired_job(tmp_path, log, **SHAPES[name]))
    assert mean_error(job, log) < 0.2


@pytest.mark.slow
def test_a_store_adopts_pair_counts_and_keeps_them_through_resharding(tmp_path):
    train(paired_job(tmp_path, LOG[:500], pairs="off"))
    assert mean_error(paired_job(tmp_path, pairs="off")) > 0.45
    train(job := paired_job(tmp_path))
    before = mean_error(job)
    assert admin("reshard", "--shards", 3, "--yes", "--target", tmp_path / "store").exit_code == 0
    assert mean_error(job) == before < 0.2
    job = paired_job(tmp_path, [*LOG, {**LOG[-1], "user": 99}], pairs="off")
    train(job, resume_from=ResumeSpec(accepts_change=True))
    assert mean_error(paired_job(tmp_path, pairs="off")) > 0.45


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{}, {"label": SQUARED}], ids=["clicks", "regression"])
def test_a_restart_gives_the_same_model(tmp_path, changes):
    whole, _ = train(paired_job(tmp_path, store=None, **changes))
    train(paired_job(tmp_path, LOG[:1_250], **changes))
    assert train(paired_job(tmp_path, **changes))[0] == whole


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{}, {"label": SQUARED}], ids=["clicks", "regression"])
def test_several_workers_share_the_counts(tmp_path, changes):
    for at in range(2):
        (tmp_path / f"part{at}.jsonl").write_text("".join(f"{json.dumps(x)}\n" for x in LOG[at::2]))
    source = {"format": "jsonl", "path": "part*.jsonl"}
    trilith.Job(
        job := paired_job(
            tmp_path, source=source, train={"workers": 2, "active_workers": "all"}, **changes
        )
    ).train()
    assert mean_error(job) < 0.2


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{}, {"statistics": "auto"}], ids=["alone", "statistics"])
def test_closed_loop_trains_on_the_served_pair_counts_and_updates_them(
    tmp_path, monkeypatch, changes
):
    train(paired_job(tmp_path, **changes))
    served, trained, candidates = [], [], [{"item": 0}, {"item": 1}]

    def recorded(method, into):
        def call(self, batch, *others):
            into.extend(self.dense_input_slice(batch.dense).tolist())
            return method(self, batch, *others)

        return call

    with trilith.Job(paired_job(tmp_path, **LOOP, **changes)).serve() as loop:
        monkeypatch.setattr(
            PairCounts, "logged_columns", recorded(PairCounts.logged_columns, served)
        )
        monkeypatch.setattr(
            PairCounts, "with_served_values", recorded(PairCounts.with_served_values, trained)
        )
        low, high = loop.predict({"user": 0}, candidates, timeout_s=60.0).probabilities
        assert low < 0.3 < 0.7 < high

        def is_counted():
            for _ in range(2):
                loop.predict({"user": 99}, candidates, timeout_s=60.0)
            loop.flush()
            return len(served) > 4 and served[-1][-1] == 1

        until(is_counted, "the server knows that the new user's pair has had a negative")
        until(lambda: len(trained) == len(served), "all requests are trained on")
    assert sorted(trained) == sorted(served)


@pytest.mark.parametrize(
    ("pairs", "message"),
    [
        ({"of": [["user", "itme"]]}, "found itme"),
        ({"of": [["user", "user"]]}, "two different features"),
        ({"boundaries": {"user": [1]}}, "not a numeric feature"),
    ],
)
def test_invalid_feature_pairs_are_rejected(tmp_path, pairs, message):
    with pytest.raises(JobFileError, match=message):
        train(paired_job(tmp_path, pairs=pairs))


def test_a_regression_trains_on_a_base_model_only_without_pair_counts(tmp_path):
    (folder := tmp_path / "online").mkdir()
    train(base := paired_job(tmp_path, LOG[:250], label=SQUARED, pairs="off"))
    assert admin("snapshot", "create", "--target", tmp_path / "store").exit_code == 0
    keys = {"label": SQUARED, "base": {"job": str(base)}, "train": {"grain": "batch"}}
    assert train(paired_job(folder, LOG[:250], pairs="off", **keys))[1].examples == 250
    with pytest.raises(JobFileError, match="a regression with a base model has no pair counts"):
        train(paired_job(folder, LOG[:250], **keys))


def test_pair_counts_without_eligible_features_are_rejected(tmp_path):
    with pytest.raises(JobFileError, match="leave pairs out"):
        train(paired_job(tmp_path, features=[{"name": "item", "kind": "multi_valued"}]))
