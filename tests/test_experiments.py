"""The page of evidence shows what the experiments wrote, and their command ends as it says."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pytest

from experiments.command import CLAIMS, PAGE, WITHOUT_FIGURES
from experiments.finding import as_markdown, change, gain, mean, with_tables
from experiments.memory import hash_space, hashed
from experiments.nightly import bootstrap_mean, gauc
from tests.test_docs import ROOT

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.parametrize("name", [name for name in CLAIMS if name not in WITHOUT_FIGURES])
def test_doc_page_shows_the_generated_results(name: str) -> None:
    page = PAGE.read_text("utf-8")
    found = json.loads((PAGE.with_suffix("") / f"{name}.json").read_text("utf-8"))
    assert found["command"] == f"python -m experiments {name}"
    assert with_tables(page, name, found) == page
    assert f"](evidence/{name}.png)" in page


@pytest.mark.parametrize("name", WITHOUT_FIGURES)
def test_doc_page_gives_the_command_of_an_experiment_without_figures(name: str) -> None:
    assert f"`python -m experiments {name}`" in PAGE.read_text("utf-8")
    assert list(PAGE.with_suffix("").glob(f"{name}.*")) == []


@pytest.mark.parametrize(("selection", "shown"), [("", "abc"), (" 1,3", "ac"), (" none", "")])
def test_placeholder_selects_the_tables_to_show(selection: str, shown: str) -> None:
    tables = [{"headings": [heading], "rows": []} for heading in "abc"]
    page = f"<!-- experiment: sync{selection} -->\n<!-- end -->"
    filled = with_tables(page, "sync", {"command": "run", "over": "seeds", "tables": tables})
    assert "".join(heading for heading in "abc" if f"| {heading} |" in filled) == shown
    assert "Command: `run`." in filled


def test_page_without_a_table_placeholder_is_rejected() -> None:
    with pytest.raises(ValueError, match="experiment: sync"):
        with_tables("# Evidence\n", "sync", {"command": "", "over": "", "tables": []})


def test_confidence_interval_uses_students_t() -> None:
    """With four degrees of freedom t is 2.78, to the two places that its table has."""
    found = mean([1, 2, 3, 4, 5])
    assert (found.value, found.margin) == pytest.approx((3, 2.78 * 0.5**0.5))


def test_differences_are_paired_by_seed() -> None:
    assert str(gain([1, 11, 21], [2, 12, 22], 1)) == "−1.0 ± 0.0"
    assert str(change([11, 22, 33], [10, 20, 30])) == "+10.0 ± 0.0 %"


def test_gauc_counts_pairs_within_slates() -> None:
    rng = np.random.default_rng(1)
    predicted, labels, pages = (
        rng.integers(0, 4, 300),
        rng.random(300) < 0.3,
        rng.integers(0, 60, 300),
    )
    areas, weights = [], []
    for page in np.unique(pages):
        own = pages == page
        pairs = np.subtract.outer(predicted[own & labels], predicted[own & ~labels])
        if pairs.size:
            areas.append((np.sign(pairs).mean() + 1) / 2)
            weights.append(own.sum())
    assert gauc(predicted, labels, pages) == pytest.approx(np.average(areas, weights=weights))


def test_bootstrap_interval_matches_the_normal_approximation() -> None:
    values = np.random.default_rng(1).normal(size=400)
    assert bootstrap_mean(values, np.ones(400)).margin == pytest.approx(
        1.96 * values.std() / 20, rel=0.1
    )


@pytest.mark.parametrize(
    ("id_counts", "rows", "space"),
    [([1_000, 500], 100, 50), ([10, 1_000, 500], 100, 45), ([1_000, 40, 10], 100, 50)],
)
def test_small_features_leave_their_spare_rows_to_the_hashed_ones(
    id_counts: list[int], rows: int, space: int
) -> None:
    assert hash_space(id_counts, rows) == space


def test_hashing_fills_its_rows_and_keeps_small_features_exact() -> None:
    users = np.arange(2_000) % 1_000
    records = pa.record_batch({"user": users, "tab": users % 10, "label": users % 2})
    result = hashed(records, rows=30, seed=1)
    assert len(result["user"].unique()) == 20
    assert result["user"][:1_000] == result["user"][1_000:]
    assert result.select(["tab", "label"]) == records.select(["tab", "label"])


@pytest.mark.system
def test_experiment_without_data_is_reported_and_the_others_still_run(tmp_path: Path) -> None:
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "experiments",
            "collisions",
            "forgetting",
            "--quick",
            "--out",
            tmp_path,
        ],
        cwd=ROOT,
        env={**os.environ, "TRILITH_DATA": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert "point TRILITH_DATA to the public data" in done.stdout
    assert "seeds 1, 2" in done.stdout
    assert {path.name for path in tmp_path.iterdir()} == {
        f"forgetting.{end}" for end in ("md", "json", "png")
    }
    found = json.loads((tmp_path / "forgetting.json").read_text("utf-8"))
    assert (tmp_path / "forgetting.md").read_text("utf-8") == as_markdown(found)


@pytest.mark.system
def test_released_exploration_command_needs_no_data(tmp_path: Path) -> None:
    only = "--only", "warm", "coverage", "open-bandit"
    done = subprocess.run(
        [sys.executable, "-m", "experiments.bandit", "--quick", "--out", tmp_path, *only],
        cwd=ROOT,
        env={**os.environ, "TRILITH_DATA": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "the Open Bandit Dataset is left out" in done.stdout
    assert "| Trilith |" in done.stdout
