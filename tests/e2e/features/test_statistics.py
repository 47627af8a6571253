"""Jobs with the statistics of docs/guides/features.md train, serve and resume."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

from tests.cli.admin.commands import run as admin
from tests.conditions import until
from tests.e2e.processes import ROOT
from trilith import Job
from trilith.cli.app import app
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.predict.query import QueryRules, read_query
from trilith.serving.requests import packed_request

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system

PAGES, SHOWN, ARTICLES = 600, 5, 60
NOW_US = 1_700_000_000_000_000
NEWS = """\
job: news
source: {format: csv, path: shown.csv}
event_time: {column: shown_at, unit: s}
label: {column: click}
features:
  - {name: user, kind: categorical}
  - {name: article, kind: categorical}
  - {name: section, kind: categorical}
statistics: auto
model: {kind: deepfm}
train: {metrics: {impression: page}}
"""
SHOP, RATINGS = re.findall(
    r"```yaml\n(statistics: .*\n)```", (ROOT / "docs" / "guides" / "features.md").read_text()
)


def write_log(folder: Path) -> None:
    """A site whose articles are liked for an hour, each from some time on: ids alone say little."""
    rng = np.random.default_rng(1)
    lines = ["shown_at,page,user,article,section,click,purchase,rating"]
    for page in range(PAGES):
        now_s = 1_700_000_000 + 60 * page
        articles = rng.choice(ARTICLES, SHOWN, replace=False)
        # What is new is read.
        clicked = articles[np.argmin((page // 10 - articles) % ARTICLES)]
        user = int(rng.integers(100))
        lines += [
            f"{now_s},{page},{user},{a},{a % 3},{int(a == clicked)},{int(a == clicked and a % 2)},{1 + a % 5}"
            for a in articles
        ]
    (folder / "shown.csv").write_text("\n".join(lines) + "\n")


def trained(folder: Path, text: str) -> dict[str, Any]:
    """What `trilith train` says of a job."""
    (folder / "job.yaml").write_text(text)
    command = ["train", str(folder / "job.yaml"), "--json", str(folder / "figures.json")]
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 0, result.output
    metrics: dict[str, Any] = json.loads((folder / "figures.json").read_text())
    return metrics


@pytest.mark.parametrize(
    "statistics", ["statistics: auto\n", "statistics: {of: [user, article]}\n"]
)
def test_statistics_add_signal_beyond_ids(tmp_path: Path, statistics: str) -> None:
    write_log(tmp_path)
    with_them = trained(tmp_path, NEWS.replace("statistics: auto\n", statistics))
    without = trained(tmp_path, NEWS.replace("statistics: auto\n", ""))
    assert with_them["examples"] == without["examples"] == PAGES * SHOWN
    assert with_them["gauc"] > without["gauc"] + 0.1
    # Articles are what is shown, and their statistics count which of them are read.
    assert without["gauc"] < without["gauc_by_recent_clicks"]
    assert without["verdict_good"] is False


@pytest.mark.parametrize("statistics", [SHOP, RATINGS], ids=["shop", "ratings"])
def test_documented_statistics_settings_train_with_multiple_labels(
    tmp_path: Path, statistics: str
) -> None:
    write_log(tmp_path)
    named = re.sub(r"\b(item|film)\b", "article", statistics)
    job = NEWS.replace("statistics: auto\n", named)
    labels = "labels: [{column: click}, {column: purchase}]"
    metrics = trained(tmp_path, job.replace("label: {column: click}", labels))
    assert metrics["examples"] == PAGES * SHOWN
    assert metrics["quarantined"] == 0


def test_fast_request_decoding_gives_the_same_predictions_as_general_decoding(
    tmp_path: Path,
) -> None:
    write_log(tmp_path)
    (tmp_path / "job.yaml").write_text(NEWS)
    with Job(tmp_path / "job.yaml").serve() as loop:
        [process] = loop._run.fleet.replica_processes
        predictor = process._predictor
        # Before that, the model may change between two answers.
        last_us = (1_700_000_000 + 60 * (PAGES - 1)) * 1_000_000
        until(
            lambda: (process.replica.stats().version.newest_event_ts_us or 0) >= last_us,
            "the replica has the whole model",
        )
        reader = FastPathReader(predictor.spec, 1_000, None)
        for shown in (3, 50):
            articles = list(range(shown))
            request = packed_request({"user": 7, "section": 1}, {"article": articles})
            found = reader.extract_features(reader.decode(request.SerializeToString()), NOW_US)
            ordinary = predictor.predict(
                read_query(request, QueryRules(predictor.fields, 1_000), NOW_US)
            )
            directly = predictor.predict_from_features(found)
            np.testing.assert_allclose(directly.probabilities, ordinary.probabilities, rtol=1e-5)
            assert len(set(directly.probabilities.tolist())) > 1


def test_resumed_job_keeps_its_counts(tmp_path: Path) -> None:
    """In two runs it learns what it learns in one."""
    write_log(tmp_path)
    whole = trained(tmp_path, NEWS + f"store: {{url: {tmp_path / 'whole'}}}\n")
    parted = NEWS + f"store: {{url: {tmp_path / 'parted'}}}\n"
    half = parted.replace("train: {", f"train: {{max_examples: {PAGES * SHOWN // 2}, ")
    trained(tmp_path, half)
    resumed = trained(tmp_path, parted)
    assert resumed["examples"] == whole["examples"]
    assert resumed["gauc"] == pytest.approx(whole["gauc"], abs=0.01)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the log, the job, and the store of what it learned."""
    folder: Path = tmp_path_factory.mktemp("site")
    write_log(folder)
    trained(folder, NEWS + "store: {url: store}\n")
    return folder


def command_output(*arguments: object) -> str:
    """What a command of `trilith` prints."""
    result = CliRunner().invoke(app, [str(argument) for argument in arguments])
    assert result.exit_code == 0, result.output
    return result.stdout


def test_operator_can_inspect_the_statistics_of_an_id(site: Path) -> None:
    result = admin("inspect", "fid", "article:7", "-t", site / "store", "--json")
    assert result.exit_code == 0, result.output
    [row] = json.loads(result.stdout)["rows"]
    found = re.fullmatch(
        r"views (\d+) in 10m, (\d+) in 1h, .*; click .*; first seen 9 h ago, last .* ago",
        row["counted"],
    )
    assert found is not None, row["counted"]
    assert int(found[2]) >= int(found[1])
    shown = admin("inspect", "slot", "article", "-t", site / "store").stdout
    assert "statistics from the stream" in shown


def test_explanation_has_one_line_for_all_statistics_of_an_id(site: Path) -> None:
    example = "user=3,article=7,section=1"
    found = json.loads(command_output("explain", site / "job.yaml", "-c", example, "--json"))
    parts = {entry["feature"]: entry["contribution"] for entry in found["contributions"]}
    assert {"user", "article", "section", "article, as counted"} <= parts.keys()
    assert len(parts) < 20
    assert found["baseline"] + sum(parts.values()) == pytest.approx(found["logit"], abs=1e-3)


def test_an_export_has_a_file_of_statistics(site: Path, tmp_path: Path) -> None:
    listed = json.loads(admin("snapshot", "list", "-t", site / "store", "--json").stdout)
    epoch = listed["checkpoints"][-1]["epoch"]
    out = tmp_path / "out"
    result = admin("snapshot", "export", epoch, out, "--format", "parquet", "-t", site / "store")
    assert result.exit_code == 0, result.output
    rows = pq.read_table(out / "statistics.parquet").to_pylist()
    articles = {row["id"]: row for row in rows if row["feature"] == "article"}
    assert articles.keys() == {*range(ARTICLES)}
    assert sum(row["views_1w"] for row in articles.values()) == PAGES * SHOWN
    assert sum(row["click_1w"] for row in articles.values()) == PAGES
    assert all(row["first_seen"] <= row["last_views"] for row in articles.values())


def test_compare_evaluates_settings_with_and_without_statistics(site: Path, tmp_path: Path) -> None:
    out = tmp_path / "compared.json"
    vary = ["--vary", "statistics=auto,null", "--json", out, "--no-report", "--plain"]
    command_output("compare", site / "job.yaml", *vary, "--max-examples", 2_000, "--processes", 1)
    first, second = json.loads(out.read_text())["settings"]
    assert {first["setting"], second["setting"]} == {"statistics=auto", "statistics=null"}


def test_warm_start_does_not_copy_id_statistics(site: Path) -> None:
    """The one that it begins with has seen each article for hours."""
    job = NEWS.replace("job: news", "job: next").replace("train: {", "train: {max_examples: 50, ")
    trained(site, job + "store: {url: next}\ninit_from: {store: store}\n")
    result = admin("inspect", "fid", "article:7", "-t", site / "next", "--json")
    [row] = json.loads(result.stdout)["rows"]
    assert row["present"]
    assert row["counted"] is None or "first seen 9 h" not in row["counted"]


def test_validate_gives_advice_on_statistics(tmp_path: Path) -> None:
    write_log(tmp_path)
    job = tmp_path / "job.yaml"
    job.write_text(NEWS.replace("statistics: auto\n", ""))
    assert "statistics  off; for slates, `statistics: auto` gives" in command_output(
        "job", "validate", job
    )
    job.write_text(NEWS.replace("kind: deepfm", "kind: logistic"))
    reported = command_output("job", "validate", job)
    assert "deepfm suits statistics better" in reported
    assert "counted per ID over 10m, 1h, 1d, 1w" in reported
