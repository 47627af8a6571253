"""An ID's latest stored attribute fills in a missing value, in training and in requests."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from tests.conditions import until
from tests.e2e.jobs import job_text
from tests.e2e.serving import capture_scored_batches, serving
from tests.seeds import seed_of
from trilith.base.clock import ManualClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.model.fids import make_fid
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.base.arrays import F32
    from trilith.job.plan import Plan
    from trilith.model.batch import Batch
    from trilith.worker.stream.micro_batch import MicroBatch

    # What is said of an item, or known of it: its brand, its price and its weight.
    Said = tuple[int | None, float | None, float | None]

pytestmark = pytest.mark.system

BRAND = {"name": "brand", "kind": "categorical", "attribute_of": "item"}
PRICE = {"name": "price", "kind": "numeric", "attribute_of": "item"}
WEIGHT = {"name": "weight", "kind": "numeric", "attribute_of": "item", "scale": 2, "missing": 6}
FEATURES = [
    {"name": "user", "kind": "categorical"},
    {"name": "item", "kind": "categorical"},
    BRAND,
    PRICE,
    {"name": "both", "kind": "cross", "of": ["user", "brand"]},
    WEIGHT,
]
DEEP = {"kind": "deepfm", "dim": 2, "hidden": [3]}
NOTHING: Said = (None, None, None)


def stream(records: int = 900) -> list[tuple[int, Said]]:
    """Items, and what each record says of them."""
    rng = np.random.default_rng(seed_of())
    found = []
    for _ in range(records):
        brand, price, weight = rng.integers(1, 99, 3).tolist()
        says = rng.random(3) < 0.3
        attrs: Any = tuple(
            value if has else None
            for value, has in zip((brand, price / 4, weight / 2), says, strict=True)
        )
        found.append((int(rng.integers(1, 40)), attrs))
    return found


def write_plan(folder: Path, shown: list[tuple[int, Said]], **changes: Any) -> Plan:
    lines = ["ts,user,item,brand,price,weight,clicked"]
    for at, (item, attrs) in enumerate(shown):
        own = ",".join("" if value is None else str(value) for value in attrs)
        lines.append(f"{1_700_000_000 + 2 * at},{at % 7},{item},{own},{at % 2}")
    (folder / "log.csv").write_text("\n".join(lines), encoding="utf-8")
    settings: dict[str, Any] = {
        "source": {"format": "csv", "path": str(folder / "log.csv")},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "clicked"},
        "features": FEATURES,
        **changes,
    }
    return resolve_plan(parse_job(job_text(**settings)))


def replayed(shown: list[tuple[int, Said]]) -> tuple[list[Said], dict[int, Said]]:
    """What each example has, and what is known in the end."""
    known: dict[int, Said] = {}
    seen = []
    for item, attrs in shown:
        before = known.get(item, NOTHING)
        now: Any = tuple(
            old if new is None else new for old, new in zip(before, attrs, strict=True)
        )
        known[item] = now
        seen.append(now)
    return seen, known


def attributes_in(batch: Batch) -> list[Said]:
    brands = batch.columns["brand"].fids
    price, weight = batch.dense[:, 0].tolist(), (2 * batch.dense[:, 1]).tolist()
    missing = make_fid(3, None)
    return [
        (None if brand == missing else brand - make_fid(3, 0), None if np.isnan(p) else p, w)
        for brand, p, w in zip(brands.tolist(), price, weight, strict=True)
    ]


def expected(said: list[Said]) -> list[Said]:
    return [(brand, price, 6.0 if weight is None else weight) for brand, price, weight in said]


@pytest.mark.parametrize(
    "changes",
    [
        {"train": {"batch_size": 50, "grain": "example"}},
        {"train": {"batch_size": 50, "shards": 3}, "model": DEEP},
        {"train": {"batch_size": 50, "shards": 2}, "statistics": "auto", "model": DEEP},
    ],
    ids=["by example", "in batches, on three shards", "with statistics"],
)
def test_examples_get_the_latest_attributes_of_their_item(
    tmp_path: Path, changes: dict[str, Any]
) -> None:
    seen: list[Said] = []
    crossed: dict[tuple[int, Said], set[int]] = {}

    def observe(records: MicroBatch, batch: Batch, probabilities: F32) -> None:
        del probabilities
        own = attributes_in(batch)
        seen.extend(own)
        users, both = batch.columns["user"].fids.tolist(), batch.columns["both"].fids.tolist()
        for user, attrs, cross in zip(users, own, both, strict=True):
            crossed.setdefault((user, attrs[:1]), set()).add(cross)
        assert len(records.places) == len(own)

    shown = stream()
    plan = write_plan(tmp_path, shown, **changes)
    with LocalRun(plan, clock=ManualClock(), serve=False, on_batch=observe) as run:
        run.run()
    assert seen == expected(replayed(shown)[0])
    assert all(len(ids) == 1 for ids in crossed.values())


def test_attribute_does_not_expire_while_its_item_is_seen(tmp_path: Path) -> None:
    attrs, seen = (7, 2.0, 3.0), []
    shown = [(1, attrs), (2, attrs), *[(1, NOTHING)] * 100, (2, NOTHING)]
    features = [FEATURES[0], {**FEATURES[1], "ttl": "1m"}, *FEATURES[2:]]
    plan = write_plan(tmp_path, shown, features=features, train={"batch_size": 5})
    with LocalRun(
        plan,
        clock=ManualClock(),
        serve=False,
        on_batch=lambda *of: seen.extend(attributes_in(of[1])),
    ) as run:
        run.run()
    assert seen == expected([attrs] * 102 + [NOTHING])


def test_request_gets_the_latest_attributes_unless_it_overrides_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    responded = capture_scored_batches(monkeypatch)
    shown = stream()
    known = replayed(shown)[1]
    plan = write_plan(tmp_path, shown, model=DEEP, train={"batch_size": 50, "shards": 2})
    with serving(plan) as run, PredictClient(run.addresses, timeout_s=60.0) as client:

        def respond(**says: Any) -> list[Said]:
            client.predict({"user": 1, **says}, [{"item": item} for item in (*known, 77)])
            return attributes_in(responded[-1])

        final = expected([*known.values(), NOTHING])
        until(lambda: respond() == final, "all that was said is known")
        assert respond(price=5) == [(brand, 5.0, weight) for brand, _, weight in final]


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"event_time": None}, "[brand]: this needs event time"),
        ({"train": {"passes": 2}}, "remove train.passes or this setting"),
        (
            {"features": [*FEATURES[:2], {**BRAND, "attribute_of": "thing"}]},
            "is an attribute of 'thing', but there is no such feature",
        ),
        (
            {"features": [*FEATURES[:3], {**PRICE, "attribute_of": "brand"}]},
            "is an attribute of 'brand', which is itself an attribute of 'item'; use a feature that requests include",
        ),
        (
            {"features": [*FEATURES[:2], {**WEIGHT, "missing": None}]},
            "so it needs a default; set one (such as missing: 0), or remove mean and scale",
        ),
    ],
)
def test_invalid_attribute_settings_are_rejected_with_a_clear_message(
    tmp_path: Path, changes: dict[str, Any], says: str
) -> None:
    with pytest.raises(JobFileError) as rejected:
        write_plan(tmp_path, stream(1), **changes)
    assert says in str(rejected.value)
