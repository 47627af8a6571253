"""History features match a reference replay of the stream, in training and in requests that carry only IDs."""

from __future__ import annotations

from collections import defaultdict
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple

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
from trilith.ps.store.resume import ResumeSpec
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.base.arrays import F32
    from trilith.job.plan import Plan
    from trilith.model.batch import Batch
    from trilith.worker.stream.micro_batch import MicroBatch

pytestmark = pytest.mark.system

LAST, ITEM_SLOT, FIRST_S = 3, 2, 1_700_000_000
HISTORY = {"name": "before", "kind": "history", "of": "item", "by": "user", "last": LAST}
FEATURES = [
    {"name": "user", "kind": "categorical"},
    {"name": "item", "kind": "categorical"},
    HISTORY,
]
DEEP = {"kind": "deepfm", "dim": 2, "hidden": [3]}


class Shown(NamedTuple):
    """One thing on a page. user, item: 0: the record does not say."""

    ts: int
    page: int
    user: int
    item: int
    clicked: int


def stream(records: int = 900) -> list[Shown]:
    rng = np.random.default_rng(seed_of())
    found: list[Shown] = []
    ts = FIRST_S
    for page in range(records):
        ts += int(rng.integers(0, 4))
        user = int(rng.integers(0, 9))
        found += [
            Shown(ts, page, user, int(rng.integers(0, 30)), int(rng.random() < 0.4))
            for _ in range(int(rng.integers(1, 5)))
        ]
    return found[:records]


def write_plan(folder: Path, shown: list[Shown], **changes: Any) -> Plan:
    lines = [
        ",".join(
            "" if not value and name in ("user", "item") else str(value)
            for name, value in example._asdict().items()
        )
        for example in shown
    ]
    (folder / "log.csv").write_text("\n".join([",".join(Shown._fields), *lines]), encoding="utf-8")
    settings: dict[str, Any] = {
        "source": {"format": "csv", "path": str(folder / "log.csv")},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "clicked"},
        "features": FEATURES,
        **({} if "statistics" in changes else {"slates": "off"}),  # Replay infers no slates
        **changes,
    }
    return resolve_plan(parse_job(job_text(**settings)))


class Replay:
    """Return the items that each user acted on, in stream order."""

    def __init__(self) -> None:
        self.known: dict[int, list[int]] = defaultdict(list)

    def seen(self, shown: list[Shown], *, paged: bool) -> list[list[int]]:
        """The items that each example sees, latest first."""
        found = []
        for _, page in groupby(enumerate(shown), lambda pair: pair[1].page if paged else pair[0]):
            examples = [example for _, example in page]
            found += [self.of(example.user) for example in examples]
            for example in examples:
                if example.clicked and example.user and example.item:
                    self.known[example.user].append(example.item)
        return found

    def of(self, user: int) -> list[int]:
        return self.known[user][::-1][:LAST]


def items_of(batch: Batch) -> list[list[int]]:
    column = batch.columns["before"]
    assert column.offsets is not None
    return [
        (part - np.uint64(make_fid(ITEM_SLOT, 0))).tolist()
        for part in np.split(column.fids, column.offsets[1:-1])
    ]


JOBS: dict[str, dict[str, Any]] = {
    "by example": {"train": {"batch_size": 50, "grain": "example"}},
    "in batches, on three shards": {
        "train": {"batch_size": 50, "shards": 3, "grain": "batch"},
        "model": DEEP,
    },
    "deep, by example": {"train": {"batch_size": 50}, "model": DEEP},
    "with statistics, of pages": {
        "train": {"batch_size": 50, "shards": 2, "metrics": {"impression": "page"}},
        "statistics": "auto",
        "model": DEEP,
    },
}


@pytest.mark.parametrize("name", JOBS)
def test_example_histories_match_a_reference_replay(tmp_path: Path, name: str) -> None:
    seen: list[list[int]] = []

    def observe(records: MicroBatch, batch: Batch, probabilities: F32) -> None:
        del records, probabilities
        seen.extend(items_of(batch))

    shown, changes = stream(), JOBS[name]
    plan = write_plan(tmp_path, shown, **changes)
    with LocalRun(plan, clock=ManualClock(), serve=False, on_batch=observe) as run:
        run.run()
    paged = "metrics" in changes["train"]
    assert seen == Replay().seen(shown, paged=paged)
    assert len(max(seen, key=len)) == LAST


def test_request_with_only_ids_gets_the_user_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    responded = capture_scored_batches(monkeypatch)
    shown, replay = stream(), Replay()
    replay.seen(shown, paged=False)
    plan = write_plan(tmp_path, shown, model=DEEP, train={"batch_size": 50, "shards": 2})
    with serving(plan) as run, PredictClient(run.addresses, timeout_s=60.0) as client:

        def respond(user: int | None) -> list[list[int]]:
            client.predict({} if user is None else {"user": user}, [{"item": 1}, {"item": 2}])
            return items_of(responded[-1])

        users = range(1, 9)
        expected = [[replay.of(user)] * 2 for user in users]
        until(lambda: [*map(respond, users)] == expected, "all that they did is known")
        assert respond(77) == respond(None) == [[], []]


RENAMED = {**FEATURES[1], "name": "article", "column": "item", "slot": ITEM_SLOT}


@pytest.mark.slow
@pytest.mark.parametrize(
    "features",
    [
        FEATURES[:2],
        [FEATURES[0], RENAMED],
        [*FEATURES[:2], {**HISTORY, "last": 2}],
        [FEATURES[0], RENAMED, {**HISTORY, "of": "article"}],
        [*FEATURES, {**HISTORY, "name": "just_before", "last": 1}],
    ],
    ids=["without", "without, of another name", "fewer", "of another name", "one more"],
)
def test_store_resumes_with_changed_history_features(
    tmp_path: Path, features: list[dict[str, Any]]
) -> None:
    shown, store = stream(), {"url": str(tmp_path / "store")}
    seen: list[list[int]] = []

    def observe(records: MicroBatch, batch: Batch, probabilities: F32) -> None:
        del records, probabilities
        seen.extend(items_of(batch) if "before" in batch.columns else [])

    for own, part in ((FEATURES, shown[:500]), (features, shown)):
        plan = write_plan(tmp_path, part, features=own, store=store, train={"batch_size": 50})
        # A second history of the same items has entries at once, which the stored examples lack.
        resume = ResumeSpec(accepts_change=len(own) > len(FEATURES))
        with LocalRun(
            plan, clock=ManualClock(), serve=False, on_batch=observe, resume_from=resume
        ) as run:
            run.run()
    last = next((feature["last"] for feature in features if feature["name"] == "before"), 0)
    expected = Replay().seen(shown, paged=False)
    assert seen[:500] == expected[:500]
    assert seen[500:] == ([history[:last] for history in expected[500:]] if last else [])


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"event_time": None}, "[before]: this needs event time"),
        ({"train": {"passes": 2}}, "remove train.passes or this setting"),
        (
            {"features": [*FEATURES[:2], {**HISTORY, "by": "usr"}]},
            "found usr, which is not a feature, did you mean user",
        ),
        (
            {"features": [*FEATURES, {**HISTORY, "name": "deeper", "of": "before"}]},
            "is a history of 'before', which is history; use a feature with exactly one ID per example",
        ),
    ],
)
def test_invalid_history_settings_are_rejected_with_a_clear_message(
    tmp_path: Path, changes: dict[str, Any], says: str
) -> None:
    with pytest.raises(JobFileError) as rejected:
        write_plan(tmp_path, stream(1), **changes)
    assert says in str(rejected.value)
