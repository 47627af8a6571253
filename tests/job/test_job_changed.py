"""A changed job file either resumes its store, or is rejected with the name of the incompatible setting."""

from __future__ import annotations

import math
import threading
from typing import TYPE_CHECKING, Any

import pytest

from tests.e2e.jobs import job_text
from trilith.base.clock import ManualClock
from trilith.base.errors import IncompatibleModelError, SpecError
from trilith.cluster.coordinator.checkpointing.recovery import check_plan
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import parse_job
from trilith.job.plan import with_cli_overrides
from trilith.job.planner import resolve_plan
from trilith.ps.store.resume import ResumeSpec
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.plan import Plan
    from trilith.serving.requests import FeatureValue

pytestmark = pytest.mark.system

USER = {"name": "user", "kind": "categorical", "column": "user_id"}
ITEM = {"name": "item", "kind": "categorical", "column": "item_id"}
PRICE = {"name": "price", "kind": "bucketised", "column": "item_price", "boundaries": [10, 50]}
TAGS = {"name": "tags", "kind": "multi_valued", "column": "item_tags", "separator": "|"}
AGE = {"name": "age", "kind": "numeric", "column": "user_age", "missing": 30, "scale": 50}
CENTS = {"name": "cents", "kind": "numeric", "column": "item_price", "missing": 0}
HOUR = {"name": "hour", "kind": "hour_of_day", "ttl": "1h"}
BOTH = {"name": "both", "kind": "cross", "of": ["user", "price"]}
FEATURES: list[dict[str, Any]] = [USER, ITEM, PRICE, TAGS, AGE, CENTS, HOUR, BOTH]
DEEP = {"kind": "deepfm", "dim": 4, "hidden": [8]}


def plan_of(store: Path, features: list[dict[str, Any]], **changes: Any) -> Plan:
    settings = {"model": DEEP, "admin": "off", "store": {"url": str(store)}, **changes}
    return resolve_plan(parse_job(job_text(features=features, **settings)))


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a store that the unchanged job has trained."""
    folder = tmp_path_factory.mktemp("changed") / "store"
    run_on(plan_of(folder, FEATURES))
    return folder


def run_on(plan: Plan, reset: tuple[str, ...] = ()) -> list[str]:
    """Train to the end of the stream, and return the logged messages."""
    messages: list[str] = []
    with LocalRun(
        plan,
        clock=ManualClock(1),
        serve=False,
        notify=messages.append,
        resume_from=ResumeSpec(reset=reset),
    ) as run:
        run.run(threading.Event())
    return messages


def with_changes(name: str, **changes: Any) -> list[dict[str, Any]]:
    """Return the features with one feature's settings changed. None removes a setting."""
    changed = []
    for feature in FEATURES:
        merged = {**feature, **changes} if feature["name"] == name else feature
        changed.append({key: value for key, value in merged.items() if value is not None})
    return changed


@pytest.mark.parametrize(
    ("name", "changes", "reported"),
    [
        ("user", {"column": "item_id"}, "column is item_id in the job, user_id in the store"),
        ("user", {"slot": 77}, "slot is 77 in the job, 1 in the store"),
        ("price", {"boundaries": [5, 80.5]}, "buckets is [5, 80.5] in the job, [10, 50] in"),
        ("price", {"boundaries": None, "buckets": "log2"}, "buckets is log2 in the job"),
        ("tags", {"separator": ","}, "separator is ',' in the job, '|' in the store"),
        ("tags", {"pooling": "mean"}, "pooling is mean in the job, sqrtn in the store"),
        ("age", {"scale": 100}, "scale is 100 in the job, 50 in the store"),
        ("age", {"transform": "sqrt"}, "transform is sqrt in the job, none in the store"),
        ("age", {"kind": "categorical", "missing": None, "scale": None}, "kind is categorical"),
        ("hour", {"utc_offset_hours": 2}, "utc_offset_hours is 2 in the job, 0 in the store"),
        ("both", {"of": ["price", "user"]}, "of is price, user in the job, user, price in"),
        ("both", {"of": ["user", "item"]}, "of is user, item in the job, user, price in"),
    ],
)
def test_a_redefined_feature_is_rejected_unless_it_is_reset(
    store: Path, name: str, changes: dict[str, Any], reported: str
) -> None:
    plan = plan_of(store, with_changes(name, **changes))
    with pytest.raises(IncompatibleModelError) as rejected:
        check_plan(plan, ResumeSpec())
    assert f"feature {name}: " in rejected.value.differences[0]
    assert reported in rejected.value.differences[0]
    # The only other features affected are the crosses of the changed feature.
    others = rejected.value.differences[1:]
    is_member = name in BOTH["of"]
    assert [line.partition(" is a cross of")[0] for line in others] == ["feature both:"] * is_member
    assert check_plan(plan, ResumeSpec(reset=(name, "both"))).plan is not plan


def test_moving_a_feature_to_another_table_is_rejected(store: Path) -> None:
    plan = plan_of(store, with_changes("item", table="items"), tables={"items": {}})
    with pytest.raises(IncompatibleModelError, match="feature item: table is items in the job"):
        check_plan(plan, ResumeSpec())


def test_a_compatible_change_to_a_feature_is_accepted(store: Path) -> None:
    features = with_changes("user", ttl="1h", learning_rate=0.5, slot=1)
    assert check_plan(plan_of(store, features), ResumeSpec()).changes == ()


@pytest.mark.parametrize(
    ("name", "key", "value"), [("tags", "separator", None), ("age", "missing", 20)]
)
def test_a_key_that_leaves_the_values_of_a_feature_alone_is_accepted_with_equal_losses(
    store: Path, name: str, key: str, value: object
) -> None:
    plan = plan_of(store, with_changes(name, **{key: value}))
    [comparison] = check_plan(plan, ResumeSpec()).changes
    before, after = comparison.rpartition("log loss of click ")[2].split(" -> ")
    assert before == after


def test_reordered_and_renamed_features_keep_their_stored_slots(store: Path) -> None:
    new = {"name": "segment", "kind": "categorical", "column": "user_segment"}
    uid = {**USER, "name": "uid", "slot": 1}
    both = {**BOTH, "of": ["uid", "price"]}
    consent = ResumeSpec(accepts_change=True)  # removing the item raises the loss
    fitted = check_plan(plan_of(store, [new, both, CENTS, PRICE, AGE, uid]), consent)
    assert fitted.changes[-1].startswith("before and after the change")
    assert fitted.changes[:-1] == (
        "features reordered: both, cents, price, age; this has no effect, as they are stored by name",
        "features added: segment (slot 5); the other features keep their weights",
        "feature renamed: user is now uid, and keeps its embeddings",
        (
            "features removed: item, tags, hour; their embeddings are kept until you drop them "
            "(--reset default.2 --reset default.4 --reset default.7)"
        ),
    )
    layout = fitted.plan.examples.features.layout
    assert {field.name: field.slot for field in layout.fields} == {
        "price": 3,
        "both": 8,
        "segment": 5,
        "uid": 1,
    }
    assert layout.numbers == ("age", "cents")
    [table] = fitted.plan.shards[0].tables
    kept = {policy.slot: policy.ttl_s for policy in table.slots}
    assert {slot: kept[slot] for slot in (2, 4, 7)} == {2: None, 4: None, 7: 3_600}


def test_reusing_the_slot_of_another_feature_is_rejected(store: Path) -> None:
    other = {"name": "segment", "kind": "categorical", "column": "user_segment", "slot": 1}
    plan = plan_of(store, [ITEM, other])
    with pytest.raises(
        IncompatibleModelError,
        match="feature segment: has slot 1, which holds the embeddings of user",
    ):
        check_plan(plan, ResumeSpec())
    assert check_plan(plan, ResumeSpec(reset=("user",))).changes


@pytest.mark.parametrize(
    ("model", "reported"),
    [
        ({**DEEP, "dim": 8}, "table default: width is 9 in the job, 5 in the store"),
        ({"kind": "logistic"}, "table default: width is 1 in the job, 5 in the store"),
        ({"kind": "fm", "dim": 4}, "dense variable mlp.0.weight is in the store, not in the job"),
        ({**DEEP, "hidden": [9]}, "dense variable mlp.0.weight: shape is [26, 9] in the job"),
    ],
)
def test_changing_the_model_is_rejected(store: Path, model: dict[str, Any], reported: str) -> None:
    with pytest.raises(IncompatibleModelError) as rejected:
        check_plan(plan_of(store, FEATURES, model=model), ResumeSpec())
    assert any(line.startswith(reported) for line in rejected.value.differences)


def test_changing_a_dcn_from_stacked_to_parallel_is_rejected(tmp_path: Path) -> None:
    model = {"kind": "dcn", "dim": 4, "hidden": [8], "structure": "stacked"}
    run_on(plan_of(tmp_path, FEATURES, model=model))
    parallel = plan_of(tmp_path, FEATURES, model={**model, "structure": "parallel"})
    with pytest.raises(
        IncompatibleModelError, match=r"mlp\.0\.weight: its stored weights were trained on none"
    ):
        check_plan(parallel, ResumeSpec())


def test_a_job_resumes_after_some_features_are_reset(tmp_path: Path) -> None:
    run_on(plan_of(tmp_path, FEATURES))
    changed = with_changes("age", scale=100)
    messages = run_on(plan_of(tmp_path, changed), reset=("age", "user"))
    assert any(", and reset age, user" in line for line in messages)
    assert check_plan(plan_of(tmp_path, changed), ResumeSpec()).changes == ()
    with pytest.raises(SpecError, match="cannot reset 'ages'"):
        check_plan(plan_of(tmp_path, changed), ResumeSpec(reset=("ages",)))


def test_replicas_predict_with_the_stored_feature_layout(tmp_path: Path) -> None:
    requested: dict[str, FeatureValue] = {
        "user_id": 3,
        "item_id": 5,
        "item_price": 20.0,
        "user_age": 40,
        "item_tags": "a|b",
    }
    answers = []
    run_on(plan_of(tmp_path, FEATURES[:6]))
    for features in (FEATURES[:6], FEATURES[5::-1]):
        with LocalRun(plan_of(tmp_path, features), clock=ManualClock(1), serve=True) as run:
            run.start_servers()
            with PredictClient(run.addresses, timeout_s=60.0) as client:
                answers.append(client.predict({}, [requested]).probabilities.tolist())
    assert answers[0] == answers[1]


@pytest.mark.parametrize("kind", ["logistic", "deepfm"])
def test_a_job_starts_at_its_initial_bias_and_resumes(tmp_path: Path, kind: str) -> None:
    """This also covers per-example training, in which a kernel computes the logit."""
    model = {"kind": kind} if kind == "logistic" else DEEP
    plan = plan_of(tmp_path, [USER], model=model, train={"initial_bias": -3, "batch_size": 64})
    first: list[float] = []
    for examples in (64, 128):
        plan = with_cli_overrides(plan, max_examples=examples, keep_going=False)
        with LocalRun(
            plan, clock=ManualClock(1), serve=False, on_batch=lambda *seen: first.append(seen[2][0])
        ) as run:
            assert run.run(threading.Event()).examples == examples
    assert first[0] == pytest.approx(1 / (1 + math.exp(3)), abs=0.002)
