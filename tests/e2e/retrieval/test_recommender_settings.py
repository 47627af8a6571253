"""A recommender with other job keys, and with settings that change on a trained store."""

from collections import Counter

import numpy as np
import pytest

import trilith
from tests.conditions import until
from tests.e2e.jobs import write_job
from tests.e2e.serving import serving
from trilith.base.clock import SystemClock
from trilith.base.errors import IncompatibleModelError
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.ps.store.resume import ResumeSpec
from trilith.recommend.model.ranker import RANKER
from trilith.serving.client import PredictClient

pytestmark = pytest.mark.system

USER, ITEM, COOKIE = ({"name": name, "kind": "categorical"} for name in ("user", "item", "cookie"))
SHELF = {"name": "shelf", "kind": "categorical", "attribute_of": "item"}
MODEL = {"kind": "recommender", "user": "user", "item": "item", "history": 4, "neighbors": 8}
# Each user has three successive items of a ring.
WALKS = [(f"u{n}", 1 + (7 * n + step) % 20) for n in range(60) for step in range(3)]


def write(folder, pairs, name="events.csv", first=0):
    rows = [
        f"{at},{user},{item},s{item % 2},,{1_700_000_000 + at}"
        for at, (user, item) in enumerate(pairs, first)
    ]
    (folder / name).write_text("\n".join(["id,user,item,shelf,cookie,time", *rows, ""]))


def job_of(folder, model, **changes):
    keys = {
        "source": {"format": "csv", "path": "events.csv"},
        "event_time": {"column": "time", "unit": "s"},
        "features": [USER, ITEM],
        "model": MODEL | (model or {}),
        "train": {"batch_size": 16, "shards": 2},
        "store": {"url": "store"},
    }
    return write_job(folder, **keys | changes)


def trained(folder, reset=(), model=None, notify=None, **changes):
    job = job_of(folder, model, **changes)
    plan, resume = resolve_plan(load_job(job)), ResumeSpec(None, tuple(reset))
    with LocalRun(plan, clock=SystemClock(), serve=False, resume_from=resume, notify=notify) as run:
        run.run()
    return trilith.load(job)


def counts_of(model):
    rows = model.embeddings("item").to_pylist()
    return {int(row["id"]): row["weight"] for row in rows}


def top_item_after(model, item):
    best = model.recommend(session=[item], k=1)
    return best.items[0], best.reasons[0]


def test_repeated_events_count_once(tmp_path):
    write(tmp_path, WALKS)
    lines = (tmp_path / "events.csv").read_text().splitlines(keepends=True)
    (tmp_path / "events.csv").write_text("".join([lines[0], *(2 * line for line in lines[1:])]))
    source = {"format": "csv", "path": "events.csv", "unique": "id"}
    model = trained(tmp_path, source=source, features=[USER, ITEM, SHELF])
    assert counts_of(model) == Counter(item for _, item in WALKS)


def test_overlapping_backfill_and_live_events_count_once(tmp_path):
    write(tmp_path, WALKS[:120], "history.csv")
    write(tmp_path, WALKS[90:], first=90)
    model = trained(tmp_path, stages={"history": {"format": "csv", "path": "history.csv"}})
    assert counts_of(model) == Counter(item for _, item in WALKS)
    assert top_item_after(model, 5) == ("6", "after 5")


def test_admitted_item_is_recommended_by_id_even_with_keep_names_off(tmp_path):
    write(tmp_path, [*WALKS, ("a", 77), ("b", 77), ("c", 77), ("d", 88)])
    features = [
        USER | {"keep_names": True},
        ITEM | {"admission": {"after": 3}, "keep_names": False},
    ]
    items = trained(tmp_path, features=features).recommend(k=50).items
    assert {*items} == {*map(str, range(1, 21)), "77"}


def test_guests_expire_with_their_own_ttl(tmp_path):
    def had(cookie):
        return 20 - len(model.recommend(guest=cookie, k=50).items)

    write(tmp_path, WALKS)
    with (tmp_path / "events.csv").open("a") as file:
        file.write(
            "a,,1,,old,1700000200\n" + "b,u0,1,,,1700000210\n" * 16 + "c,,1,,new,1700005000\n"
        )
    features, train = [USER, ITEM, COOKIE | {"ttl": "1h"}], {"batch_size": 4, "max_jump": None}
    model = trained(tmp_path, model={"guest": "cookie"}, features=features, train=train)
    assert (had("old"), had("new"), len(model.recommend("u1", k=50).items)) == (0, 1, 17)


def ranker(model):
    return model._require_engine("test").client.pull_dense()[RANKER]


def test_init_from_copies_only_the_ranker_and_reports_it(tmp_path):
    write(tmp_path, WALKS)
    before = trained(tmp_path)
    write(tmp_path, [("", 1), ("", 77)], "later.csv", first=500)
    source = {"format": "csv", "path": "later.csv"}
    notes, stores = [], {"store": {"url": "new"}, "init_from": {"store": "store"}}
    model = trained(tmp_path, notify=notes.append, source=source, **stores)
    assert "only the ranker is copied" in str(notes)
    assert ranker(model).tobytes() == ranker(before).tobytes()
    assert {*model.recommend("u0").items} == {"1", "77"}


def test_adding_attribute_and_guest_features_keeps_the_ranker_and_scores(tmp_path):
    write(tmp_path, WALKS)
    before = trained(tmp_path)
    later = trained(tmp_path, model={"guest": "cookie"}, features=[SHELF, COOKIE, USER, ITEM])
    rows = {row.tobytes() for row in ranker(later)}
    assert len(ranker(later)) == len(ranker(before)) + 3
    assert rows >= {row.tobytes() for row in ranker(before)}
    old, new = (model.recommend("u1") for model in (before, later))
    assert new.items == old.items
    np.testing.assert_allclose(new.probabilities, old.probabilities, rtol=1e-4)


@pytest.mark.parametrize(
    ("key", "value", "table"),
    [("neighbors", 16, "@neighbors"), ("history", 9, "@users")],
)
def test_incompatible_setting_error_names_its_key_and_a_reset_resolves_it(
    tmp_path, key, value, table
):
    write(tmp_path, WALKS[:90])
    trained(tmp_path)
    write(tmp_path, WALKS)
    with pytest.raises(IncompatibleModelError, match=f"set by model.{key}; .*--reset {table}"):
        trained(tmp_path, model={key: value})
    model = trained(tmp_path, [table], model={key: value})
    assert counts_of(model) == Counter(item for _, item in WALKS)


def test_recommending_seen_items_can_be_turned_on_and_off(tmp_path):
    write(tmp_path, WALKS[:90])
    trained(tmp_path)
    write(tmp_path, WALKS)
    assert "2" in trained(tmp_path, model={"repeats": True}).recommend("u0", k=50).items
    assert {*trained(tmp_path).recommend("u0", k=50).items} == {*map(str, range(4, 21))}


def test_server_uses_guest_ids_and_finds_new_items_by_vector_and_category(tmp_path):
    vectors = np.random.default_rng(0).normal(size=(21, 8))
    vectors = np.vstack([vectors, vectors[5] + 0.01])
    rows = [(user, "", item) for user, item in WALKS] + [("", "c", 5), ("", "", 21)]
    lines = [
        f"{user},{cookie},{item},s{item % 16},{' '.join(map(str, vectors[item]))},{1_700_000_000 + at}"
        for at, (user, cookie, item) in enumerate(rows)
    ]
    (tmp_path / "events.csv").write_text(
        "\n".join(["user,cookie,item,shelf,look,time", *lines, ""])
    )
    feature = {"name": "look", "kind": "vector", "size": 8, "attribute_of": "item"}
    job = job_of(tmp_path, {"guest": "cookie"}, features=[USER, COOKIE, ITEM, SHELF, feature])
    with (
        serving(resolve_plan(load_job(job))) as run,
        PredictClient(run.addresses, timeout_s=60.0) as client,
    ):
        until(lambda: "21" in client.recommend({}, 50).items)
        assert client.similar(["21"], 1).reasons == ("similar to 21",)
        assert client.similar(["21"], 1).items == ("5",)
        assert client.similar(["5"], 1).items == ("21",)
        best = client.recommend({"cookie": "c"}, 50)
        reasons = dict(zip(best.items, best.reasons, strict=True))
        assert (reasons["6"], reasons["21"], "5" in reasons) == ("after 5", "similar to 5", False)
