"""trilith explain through the command: contributions that add up, and the ids that weigh most."""

from __future__ import annotations

import json
import math
from typing import TYPE_CHECKING, Any

import pytest

from tests.cluster.recipes import JOB, run, train_store
from tests.e2e.jobs import write_job
from tests.e2e.processes import Process, start
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.serving.requests import FeatureValue

pytestmark = pytest.mark.system

__all__ = ["start"]

EXAMPLE = "reader=anna,device=phone,recipe=r01,diets=vegan|low-carb,minutes=20"


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return train_store(tmp_path_factory.mktemp("recipes"))


def run_explain(*arguments: object) -> dict[str, Any]:
    result = run("explain", JOB, "--json", *arguments)
    assert result.exit_code == 0, result.output
    found: dict[str, Any] = json.loads(result.stdout)
    return found


def test_contributions_add_up_to_the_logit_of_the_prediction(
    store: Path, start: type[Process]
) -> None:
    """From the store and from a server: within a hundred-thousandth."""
    server = start("serve", JOB, "--frozen", "--store", store, "--listen", "127.0.0.1:0", "--plain")
    target = server.wait_for(r"serving recipes on (\S+:\d+)")[1]
    with PredictClient(target, timeout_s=60.0) as client:
        context: dict[str, FeatureValue] = {"reader": "anna", "device": "phone", "minutes": 20}
        response = client.predict(context, [{"recipe": "r01", "diets": ["vegan", "low-carb"]}])
    for found in (
        run_explain("-c", EXAMPLE, "--store", store),
        run_explain("-c", EXAMPLE, "--target", target),
    ):
        total = found["baseline"] + sum(entry["contribution"] for entry in found["contributions"])
        assert total == pytest.approx(found["logit"], abs=1e-5)
        assert found["probability"] == pytest.approx(1 / (1 + math.exp(-total)), abs=1e-5)
        assert found["probability"] == pytest.approx(float(response.probabilities[0]), abs=1e-6)
        values = {entry["feature"]: entry["value"] for entry in found["contributions"]}
        assert values["reader_x_diet"] == "anna × vegan|low-carb"
        assert len(values) == 9


def test_omitted_features_are_shown_as_missing(store: Path) -> None:
    found = run_explain("-c", "reader=anna", "--store", store)
    values = {entry["feature"]: entry["value"] for entry in found["contributions"]}
    assert (values["recipe"], values["reader_x_diet"], values["hour"]) == (
        "missing",
        "anna × missing",
        "now",
    )


def test_text_output_lists_the_largest_contributions_first(store: Path) -> None:
    result = run("explain", JOB, "-c", EXAMPLE, "-c", "unknown=1", "--store", store)
    assert result.exit_code == 2
    assert "unknown" in result.output
    result = run("explain", JOB, "-c", EXAMPLE.replace("anna", "nobody"), "--store", store)
    assert result.exit_code == 0, result.output
    assert "nobody (no embedding)" in result.stdout
    cells = [line.split("│")[3] for line in result.stdout.splitlines() if line.count("│") == 6]
    contributions = [abs(float(text)) for text in cells if text.strip()][1:-1]
    assert contributions == sorted(contributions, reverse=True)


def test_explain_lists_the_highest_weight_ids_of_a_feature(store: Path) -> None:
    """In order of their length, which no other row exceeds."""
    every = run_explain("--slot", "recipe", "--rows", 1_000, "--store", store)["slots"][0]
    lengths = [math.hypot(*row["weights"]) for row in every["examples"]]
    assert len(lengths) == every["rows"] > 3
    assert lengths == sorted(lengths, reverse=True)
    first = run_explain("--slot", every["slot"], "--rows", 3, "--store", store)["slots"][0]
    assert first["examples"] == every["examples"][:3]
    shown = run("explain", JOB, "--slot", "recipe", "--rows", 3, "--store", store)
    assert f"{lengths[0]:.4f}" in shown.stdout


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ((), "give either --candidate or --slot"),
        (("--slot", "recip"), "choose one of reader (1), recipe (2)"),
        (("-c", "minutes=long"), "is not a number"),
    ],
)
def test_invalid_arguments_are_rejected(store: Path, arguments: tuple[str, ...], said: str) -> None:
    result = run("explain", JOB, "--store", store, *arguments)
    assert result.exit_code == 2
    assert said in " ".join(result.output.replace("│", " ").split())


def test_computed_feature_is_explained_and_errors_name_its_input_column(
    tmp_path: Path,
) -> None:
    (tmp_path / "its_parts.py").write_text(
        "def first(paths):\n    return [p.split('/')[1] for p in paths]\n"
    )
    (tmp_path / "log.csv").write_text("path,click\n" + "/shop/lamp,1\n/news/today,0\n" * 20)
    job = write_job(
        tmp_path,
        source={"format": "csv", "path": "log.csv"},
        label={"column": "click"},
        computed={"section": {"function": "its_parts:first", "of": {"path": "text"}}},
        features=[{"name": "part", "kind": "categorical", "column": "section"}],
        store={"url": "store"},
        admin="off",
    )
    assert run("train", job, "--quiet").exit_code == 0
    result = run("explain", job, "--json", "-c", "path=/shop/vase")
    [found] = json.loads(result.stdout)["contributions"]
    assert (found["feature"], found["value"], found["unknown_fids"]) == ("part", "shop", 0)
    for name in ("part", "section"):
        result = run("explain", job, "-c", f"{name}=shop")
        assert "it is computed from path, so send that instead" in result.output
    assert "IndexError: list index out of range" in run("explain", job, "-c", "path=x").output
