"""A closed loop reports its realized value, and compares it between the models of an A/B test."""

import json

import msgpack
import numpy as np
import pyarrow as pa
import pytest

from tests.worker.test_earnings import START, N, earnings_of, log_of, slates
from tests.worker.test_served import plan_of
from trilith.cli.models import _models_table
from trilith.cluster.coordinator.reports import ServedModel
from trilith.cluster.status_page.metrics import _closed_loop_metrics
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.job.errors import JobFileError
from trilith.model.columns.missing import USUAL_MISSING
from trilith.ps.store.records.serving_record import ModelSource
from trilith.serving.requests import compact_request, row_wise_request
from trilith.serving.server.traffic_split import TrafficSplit, split_key
from trilith.worker.metrics.earnings import Earnings
from trilith.worker.metrics.loop_diagnosis import assess_closed_loop
from trilith.worker.metrics.loop_figures import format_loop_metrics
from trilith.worker.metrics.outcomes import ArmOutcomes
from trilith.worker.metrics.spec import LoopLabel, LoopSpec

LABELS = [{"column": "click"}, {"column": "buy", "loss": "poisson", "given": "click"}]


def test_value_counts_late_labels_once_and_follows_new_weights(tmp_path):
    def earnings_for(**value):
        keys = {"label": None, "labels": LABELS, "model": {"kind": "deepfm"}}
        return Earnings(plan_of(tmp_path, serve={"value": value}, **keys).train.metrics.loop)

    rows = [
        (0, 1, 3, "not", None),
        (1, 0, 9, "not", None),  # its condition is not met
        (2, 1, -9, "not", None),  # invalid
        (3, 1, None, "not", None),
        (3, 1, 5, "acted", None),
        (3, 1, 5, "labeled", "like"),
        (3, 1, 5, "labeled", "buy"),
    ]
    names = "request_id", "click", "buy", "tally", "tally_label"
    log = pa.RecordBatch.from_pylist(
        [dict(zip(names, row, strict=True), event_ts_us=START) for row in rows]
    )
    merged = Earnings(LoopSpec("click"))  # workers' states are merged without the job's labels
    for part in (log.slice(0, 4), log.slice(4)):
        worker = earnings_for(click=1)
        worker.update([part])
        merged.merge(worker)
    restarted = earnings_for(click=-1, buy=10)
    restarted.load(merged.to_dict())
    metrics = restarted.metrics()
    assert (metrics["loop_requests"], metrics["loop_clicks"]) == (4, 3)
    assert format_loop_metrics(metrics)[0] == (
        "value per request",
        "19.25",
        "recently; 19.25 overall",
    )
    gauges = {metric.name: metric.samples for metric in _closed_loop_metrics(metrics)}
    assert [sample.value for sample in gauges["trilith_loop_value_per_request"]] == [19.25] * 2
    one_label = Earnings(LoopSpec("click"))
    one_label.update([log.drop_columns("tally_label")])
    assert one_label.metrics()["loop_clicks"] == 3


def test_value_omits_requests_that_await_a_label_even_if_they_are_the_majority():
    earnings = Earnings(LoopSpec("click", labels=(LoopLabel("buy", "buy", pending_s=3_600),)))
    times_us = START + np.array([0, 10, 11, 11, 11]) * 3_600_000_000
    earnings.update(
        [pa.record_batch({"request_id": range(5), "event_ts_us": times_us, "buy": [1, 0, 0, 0, 0]})]
    )
    assert earnings.metrics()["loop_value_per_request"] == 1


HOUR_S, MINUTE_US = 3_600, 60_000_000
LATE_BUY = LoopLabel("buy", "buy", 10, pending_s=48 * HOUR_S)
CLICK, BUY = LabelSpec("click", "click", MINUTE_US), ("buy", "buy", (48 * 60 + 1) * MINUTE_US)
VALUE = LoopSpec("click", labels=(LoopLabel("click", "click"), LATE_BUY))
LATE_LOOPS = {
    "feed": (
        JoinSpec((CLICK, LabelSpec(*BUY, is_deferred=True)), tallied=frozenset({"item"})),
        VALUE,
    ),
    "two_windows": (JoinSpec((CLICK, LabelSpec(*BUY)), "two_windows", MINUTE_US), VALUE),
    "one label": (JoinSpec((LabelSpec(*BUY),), "fake_negatives"), LoopSpec("buy", 48 * HOUR_S)),
}


def ab_test_of(kind, hours, users=10**6):
    """Return the merged earnings of three workers, and each request's model.

    A request arrives every six minutes, and is clicked. Those of the model "new" lead to a purchase 40 hours later.
    """
    (join, spec), split = LATE_LOOPS[kind], TrafficSplit("old", {"new": 0.5})
    shown = [
        {"request_id": n, "item": 1, "event_ts_us": START + 6 * n * MINUTE_US}
        | split.logged_assignment(str(n % users), b"", "predict")
        for n in range(10 * hours + 1)
    ]
    models = [row["ab_arm"][-3:] for row in shown]
    now_us = shown[-1]["event_ts_us"] + 2 * MINUTE_US
    actions = [row | {"action": "click"} for row in shown] + [
        row | {"action": "buy", "event_ts_us": at_us}
        for row, model in zip(shown, models, strict=True)
        if model == "new" and (at_us := row["event_ts_us"] + 40 * 60 * MINUTE_US) < now_us
    ]
    examples = (
        Joiner(join).step(*map(pa.RecordBatch.from_pylist, (shown, actions)), now_us).examples
    )
    merged, restored = Earnings(LoopSpec(spec.label)), Earnings(spec)
    for rows in reversed(np.array_split(np.arange(len(examples)), 3)):
        worker = Earnings(spec)
        worker.update([examples.take(rows)])
        merged.merge(worker)
    restored.load(msgpack.unpackb(msgpack.packb(merged.to_dict())))
    return restored, models


@pytest.mark.parametrize("users", [100, 10**6], ids=["by user", "by request"])
@pytest.mark.parametrize(
    ("kind", "value", "gain"), [("feed", 11, 10), ("two_windows", 11, 10), ("one label", 1, 1)]
)
def test_a_three_day_test_with_a_two_day_window_compares_its_first_day(kind, value, gain, users):
    earnings, models = ab_test_of(kind, 73, users)
    arms, weights = earnings.arms, earnings.spec.value_weights
    ended, pending = models[:250].count("new"), models[250:].count("new")
    assert arms.compare("new", "old", weights, range(1))[:3] == pytest.approx((ended, value, gain))
    assert arms.pending_requests("new", weights, range(1)) == pending
    assert arms.pending_requests("new", weights, range(1, 2)) == 0


def test_no_value_is_reported_before_a_window_has_ended():
    earnings, models = ab_test_of("feed", 47)
    assert earnings.arms.compare("new", "old", VALUE.value_weights, range(1)) is None
    metrics = earnings.metrics()
    assert metrics["loop_value_per_request"] is metrics["loop_recent_value_per_request"] is None
    assert ("pending requests", "471", "await a late label") in format_loop_metrics(metrics)
    gauges = {metric.name: metric.samples for metric in _closed_loop_metrics(metrics)}
    assert gauges["trilith_loop_pending_requests"][0].value == len(models)
    table = _models_table([ServedModel("old", "live", 1, 1, 1, 0, 0, 9, pending_requests=7)])
    assert (table.columns[-1].header, *table.columns[-1].cells) == ("pending", "7")


def test_arms_that_were_stored_without_times_count_as_ended():
    state = earnings_of(log_of(slates(7, 0.5), 1)).to_dict()
    sums = {"click": np.repeat([1.0, 3.0], 20).tobytes()}
    state["earnings"]["arms"] = {"0/predict/old": sums, "0/predict/new": sums}
    earnings = Earnings(VALUE)
    earnings.load(state)
    assert earnings.arms.compare("new", "old", {"click": 1}, range(1)) == (20, 3, 0, 0)


@pytest.mark.parametrize(("click", "buy", "lift"), [(1, 1, 1), (-2, 1, 5), (1, 0, -1)])
def test_a_loop_that_trades_clicks_for_value_is_judged_by_value(click, buy, lift):
    is_random = np.arange(N) % 2
    log = log_of(
        slates(7, 0.2), is_random[:, None], served_randomly=is_random, buy=4 - 3 * is_random
    )
    earnings = earnings_of(
        log, labels=(LoopLabel("click", "click", click), LoopLabel("buy", "buy", buy))
    )
    assert earnings.metrics()["loop_lift"] == pytest.approx(lift)
    assert assess_closed_loop(earnings)[0] == (lift > 0)


def test_the_interval_covers_the_gain_despite_returning_users_and_a_growing_share():
    """Users differ far more than their requests do, and everyone earns 5 more once the share has grown."""
    rng, errors, margins = np.random.default_rng(0), [], []
    for trial in range(200):
        arms, habits = ArmOutcomes(), rng.normal(size=400)
        for version, share in enumerate((0.2, 0.6)):
            split = TrafficSplit("old", {"new": share}, version)
            logged = [
                split.logged_assignment(f"{trial} {user}", b"", "predict") for user in range(400)
            ]
            values = habits + 5 * version + [row["ab_arm"].endswith("new") for row in logged]
            users = rng.integers(0, 400, 4_000)
            arms.update(
                pa.RecordBatch.from_pylist(logged).take(users),
                users >= 0,
                {"buy": values[users]},
                {},
            )
        _, _, difference, margin = arms.compare("new", "old", {"buy": 1}, range(2))
        errors.append(difference - 1)
        margins.append(margin)
    assert 0.9 <= np.mean(np.abs(errors) < margins) < 1
    assert np.mean(margins) == pytest.approx(2.09 * np.std(errors), rel=0.2)
    assert arms.compare("new", "old", {"buy": 1}, range(2, 3)) is None


@pytest.mark.parametrize("build", [row_wise_request, compact_request])
@pytest.mark.parametrize(
    ("ids", "key"),
    [
        *(({"user": user, "visitor": "v"}, "0") for user in (0, "0", 0.0)),
        ({"user": "undefined", "visitor": "v"}, "v"),
        ({}, "r1"),
    ],
)
def test_a_user_has_one_key_in_every_form_of_request(build, ids, key):
    for request in (build(ids, [{"item": 1}] * 20), build({}, [ids | {"item": 1}] * 20)):
        request.request_id = "r1"
        assert split_key(request, ["user", "visitor"], USUAL_MISSING) == key


def test_traffic_cannot_be_split_by_an_unknown_column(tmp_path):
    with pytest.raises(JobFileError, match="found user, which is not the column"):
        plan_of(tmp_path, serve={"split_by": "user"})


def test_each_test_draws_other_users_and_equal_anonymous_requests_are_spread():
    def users_of(name, share):
        split = TrafficSplit("old", {name: share})
        return {n for n in range(1_000) if split.choose(split.salted(str(n)), b"") == name}

    assert users_of("a", 0.1) < users_of("a", 0.2)
    assert len(users_of("a", 0.1) & users_of("b", 0.1)) < 30
    request = row_wise_request({}, [{"item": 1}])
    assert len({split_key(request, ["user"], USUAL_MISSING) for _ in range(3)}) == 3


def test_other_weights_suit_computed_columns_and_outlast_edits_of_the_serving_job(tmp_path):
    keys = {"label": None, "model": {"kind": "deepfm"}, "store": {"url": "store"}}
    keys["computed"] = {"sign": {"function": "numpy:sign", "of": {"price": "number"}}}
    keys["features"] = [{"name": "sign", "kind": "categorical"}]
    plan = plan_of(tmp_path, labels=LABELS, **keys)
    copy = json.loads((tmp_path / "job.yaml").read_text())
    text = json.dumps(copy | {"job": "other", "serve": {"value": {"buy": 2}}})
    assert plan.follow_model(
        ModelSource("", text, folder=str(tmp_path))
    ).features.value.weights == (0, 2)
    edited = plan_of(
        tmp_path, labels=[LABELS[0], {"column": "click", "name": "view"}, LABELS[1]], **keys
    )
    stored = ModelSource("other", text, folder=str(tmp_path), added=1)
    assert edited.follow_model(stored).features.value.weights == (0, 0, 2)
