"""`keep_names` stores an ID's original string for as long as its embedding, and outputs show that string."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

from tests.cluster.recipes import run
from tests.e2e.jobs import write_job
from tests.e2e.retrieval.test_recommend import SERVE, make_recommender
from tests.e2e.shop import records, shop_job
from trilith.cli.admin.app import app

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system

LONG = "Å" * 1_500
# The first half of the log has old users only; their time is over before the end.
USERS = [f"old{n}" for n in range(20)] + ["anna", "12.0", LONG]
LABEL, TIME = {"column": "clicked"}, {"column": "at", "unit": "s"}


def write_log(folder: Path, name: str, begin: int) -> None:
    lines = []
    for n in range(600):
        user = USERS[n % 20] if n < 300 else USERS[20 + n % 3]
        lines.append(f"{begin + n},{user},t{n % 5}|t{n % 7},{n % 2}")
    (folder / name).write_text("\n".join(["at,user,tags,clicked", *lines]), encoding="utf-8")


def job(folder: Path, *, keep: bool = True, **changes: Any) -> Path:
    features = [
        {"name": "user", "kind": "categorical", "ttl": "100s", "keep_names": keep},
        {"name": "tags", "kind": "multi_valued", "separator": "|", "keep_names": keep},
    ]
    settings = {
        "source": {"format": "csv", "path": "log"},
        "label": LABEL,
        "event_time": TIME,
        "features": features,
        "store": {"url": "store"},
        **changes,
    }
    return write_job(folder, **settings)


def admin(*arguments: object) -> str:
    result = CliRunner().invoke(app, [str(argument) for argument in arguments])
    assert result.exit_code == 0, result.output
    return result.stdout


def top_weight_names(file: Path, feature: str) -> list[str | None]:
    result = run("explain", file, "--slot", feature, "--rows", 100, "--json")
    assert result.exit_code == 0, result.output
    [slot] = json.loads(result.stdout)["slots"]
    return [row["name"] for row in slot["examples"]]


@pytest.mark.parametrize(
    "changes",
    [
        {"train": {"batch_size": 32, "grain": "example"}},
        {"model": {"kind": "fm", "dim": 2}, "train": {"batch_size": 32, "shards": 2}},
    ],
    ids=["by example", "in batches, on two shards"],
)
def test_original_ids_are_added_and_removed_with_their_embeddings(
    tmp_path: Path, changes: dict[str, Any]
) -> None:
    (tmp_path / "log").mkdir()
    write_log(tmp_path / "log", "1.csv", 1_000_000)
    file = job(tmp_path, **changes)
    assert run("train", file, "--quiet").exit_code == 0
    assert sorted(map(str, top_weight_names(file, "user"))) == sorted(["12", "anna", LONG])
    assert set(top_weight_names(file, "tags")) == {f"t{n}" for n in range(7)}
    store = tmp_path / "store"
    assert "anna" in admin("inspect", "fid", "1:anna", "-t", store)
    epoch = json.loads(admin("list", "-t", store, "--json"))["checkpoints"][-1]["epoch"]
    admin("export", epoch, tmp_path / "out", "--format", "parquet", "-t", store)
    rows = pq.read_table(tmp_path / "out" / "rows-default.parquet").to_pylist()
    names = {(row["feature"], row["name"]) for row in rows}
    assert {name for feature, name in names if feature == "user"} == {"12", "anna", LONG}
    assert len(list((tmp_path / "out").iterdir())) == 3


def test_items_are_recommended_by_their_long_ids_but_placeholders_are_not(tmp_path: Path) -> None:
    urls = [f"https://news.example/{'é' * size}/{n}" for size in (12, 13, 300, 4_000) for n in "ab"]
    items = [*urls, 2**64 - 2, -7, "undefined", "x" * 9_000]
    shown = [
        {**record, "item": item} for record, item in zip(records(len(items)), items, strict=True)
    ]
    file = shop_job(tmp_path, shown, serve=SERVE, train={"batch_size": 5, "shards": 2})
    _, _, recommend = make_recommender(file)
    assert sorted(recommend(1, 20)) == sorted([*urls, str(2**64 - 2), "-7"])
    assert "item has IDs of up to 9,000 bytes" in run("job", "validate", file).stdout


def test_keeping_original_ids_can_be_turned_on_and_off(tmp_path: Path) -> None:
    """Each time it goes on from its store, and what it learned stays the same."""
    (tmp_path / "log").mkdir()
    for part, keep in enumerate((False, True, True, False)):
        write_log(tmp_path / "log", f"{part}.csv", 1_000_000 + 600 * part)
        reset = ("--reset", "tags") if part == 2 else ()
        result = run("train", job(tmp_path, keep=keep), "--quiet", *reset)
        assert result.exit_code == 0, result.output
        found = top_weight_names(job(tmp_path, keep=keep), "tags")
        assert len(found) == 7
        assert all((name is not None) == keep for name in found)


def test_validate_lists_the_features_that_keep_original_ids(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    write_log(tmp_path / "log", "1.csv", 1_000_000)
    result = run("job", "validate", job(tmp_path), "--no-data")
    assert result.exit_code == 0, result.output
    assert "kept for user, tags: 96 bytes per ID" in result.stdout
    result = run("job", "validate", job(tmp_path, keep=False), "--no-data", "--json")
    assert json.loads(result.stdout)["names"] == []


def test_keeping_original_ids_does_not_change_the_trained_model(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    write_log(tmp_path / "log", "1.csv", 1_000_000)
    metrics = []
    for keep in (False, True):
        out = tmp_path / f"{keep}.json"
        given = ("--store", tmp_path / f"{keep}", "--json", out, "--quiet")
        assert run("train", job(tmp_path, keep=keep), *given).exit_code == 0
        found = json.loads(out.read_text(encoding="utf-8"))
        metrics.append([found[name] for name in ("auc", "log_loss", "rows_admitted")])
    assert metrics[0] == metrics[1]
