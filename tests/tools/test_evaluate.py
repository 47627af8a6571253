"""What another policy would have brought: estimates are right on the average, and their intervals hold the truth."""

from __future__ import annotations

import csv
import json
from itertools import permutations
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest
from pyarrow.csv import write_csv
from typer.testing import CliRunner

from tests.ingest.joiner.test_reports import candidates, record, report, step
from trilith.base.clock import ManualClock
from trilith.cli.app import app
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.records import AFTER_ALL
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.ingest.log.writer import LogWriter
from trilith.serving.exploration.policies import EpsilonGreedy, Explore, sample_slate
from trilith.tools.evaluation.estimates import LoggedChoices, estimate_reward

if TYPE_CHECKING:
    from pathlib import Path

KINDS = ("ips", "snips", "doubly_robust")


def test_confidence_intervals_cover_the_true_value() -> None:
    """In 95 % of the logs, whatever the model for the doubly robust estimate is worth."""
    rng = np.random.default_rng(1)
    logging, other = np.array([0.5, 0.2, 0.15, 0.1, 0.05]), np.array([0.05, 0.1, 0.15, 0.3, 0.4])
    rewards, model = np.array([0.1, 0.05, 0.2, 0.15, 0.08]), np.array([0.2, 0.1, 0.1, 0.1, 0.1])
    truth, n, logs = float(other @ rewards), 2_000, 300
    held = dict.fromkeys(KINDS, 0)
    for _ in range(logs):
        chosen = rng.choice(5, n, p=logging)
        found = estimate_reward(
            LoggedChoices(
                np.arange(n),
                (rng.uniform(size=n) < rewards[chosen]).astype(np.float64),
                logging[chosen],
                other[chosen],
                model[chosen],
                np.full(n, other @ model),
            )
        )
        assert not found.warnings
        for kind in KINDS:
            held[kind] += getattr(found, kind).low <= truth <= getattr(found, kind).high
    assert min(held.values()) > 0.91 * logs
    assert max(held.values()) < 0.99 * logs


def test_slate_estimate_is_unbiased_when_rewards_depend_on_higher_positions() -> None:
    """Over all slates of two among three, by how probable each is, the estimate is what the other policy brings."""
    logits, epsilon = np.array([0.4, 0.1, -0.3]), 0.6
    # An item brings less below another one, by which of them it is.
    first, second = (
        np.array([0.3, 0.2, 0.1]),
        np.array([[0, 0.1, 0.05], [0.2, 0, 0.07], [0.25, 0.15, 0]]),
    )
    expected = dict.fromkeys(("ips", "doubly_robust"), 0.0)
    for slate in permutations(range(3), 2):
        left = [item for item in range(3) if item != slate[0]]
        best = [0, left[0]]
        propensities = [
            epsilon / number + (1 - epsilon) * (item == greedy)
            for number, item, greedy in zip((3, 2), slate, best, strict=True)
        ]
        choices = LoggedChoices(
            np.array([0, 0, 1, 1]),
            np.tile([first[slate[0]], second[slate]], 2),
            np.tile(propensities, 2),
            np.tile(np.equal(slate, best).astype(np.float64), 2),
            np.tile(logits[list(slate)], 2),
            np.tile(logits[best], 2),
        )
        found = estimate_reward(choices)
        for kind in expected:
            expected[kind] += float(np.prod(propensities)) * getattr(found, kind).value
    assert expected == pytest.approx(dict.fromkeys(expected, first[0] + second[0, 1]))


def write_log(file: Path, requests: int) -> tuple[float, float]:
    """Requests that explored, each with two of five items; clicks a request of the log, and of always showing the best."""
    rng, clicks = np.random.default_rng(2), 0
    rates = np.array([0.5, 0.3, 0.2, 0.1, 0.1])
    logits = np.array([0.1, 0.3, 0.2, 0.0, -0.1])
    with file.open("w", encoding="utf-8") as out:
        rows = csv.writer(out)
        rows.writerow(
            [
                "request_id",
                "position",
                "item",
                "click",
                "propensity",
                "greedy",
                "score",
                "greedy_score",
            ]
        )
        for request in range(requests):
            slate = sample_slate(Explore(EpsilonGreedy(0.5), 2), logits, np.zeros(5), str(request))
            for place in (1, 0):
                item = slate.candidates[place]
                clicked = int(rng.uniform() < rates[item])
                clicks += clicked
                reported = [slate.propensities[place], int(slate.greedy[place])]
                scores = [1 / (1 + np.exp(-logits[item])), slate.greedy_scores[place]]
                rows.writerow([f"r{request}", place, item, clicked, *reported, *scores])
        rows.writerow(["plain", 0, 1, 1, 1.0, "", 0.5, ""])
    return clicks / requests, float(rates[1] + rates[2])


def run(*arguments: object) -> Any:
    result = CliRunner().invoke(app, ["evaluate", *map(str, arguments), "--json"])
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def test_evaluation_reports_the_cost_of_exploration(tmp_path: Path) -> None:
    logged, greedy = write_log(tmp_path / "log.csv", 3_000)
    found = run(tmp_path / "log.csv", "--confidence", 0.999)
    assert found["requests"] == 3_000
    assert (found["left_out"], found["warnings"]) == (1, [])
    assert found["logged"][0] == pytest.approx(logged)
    for kind in KINDS:
        value, low, high = found[kind]
        assert low < greedy < high
        assert high - low < 0.3, value
    uniform = run(tmp_path / "log.csv", "--target", 0.2)
    assert uniform["doubly_robust"] is None
    # A uniform choice of the second item has the probability 0.25, so only the first position is valid.
    assert "weights average 0.8" in uniform["warnings"][0]


def evaluate_policy(file, shares=(0.6, 0.3, 0.1), size=6_000, **changes):
    """Evaluate the policy that picks each visitor's segment as its action, which earns 0.5."""
    random = np.random.default_rng(0)
    segment, action = random.integers(0, 3, size), random.choice(3, size, p=shares)
    log = {
        "segment": segment,
        "click": 1 * (random.random(size) < np.where(segment == action, 0.5, 0.1)),
        "propensity": np.array(shares)[action],
        "new": 1.0 * (segment == action),
    }
    write_csv(pa.table(log | {name: change(log) for name, change in changes.items()}), file)
    return CliRunner().invoke(app, ["evaluate", str(file), "--target", "new", "--json"])


@pytest.mark.parametrize(
    ("keys", "warning"),
    [
        ({"propensity": lambda _: np.ones(6_000)}, "average 0.33 instead of 1"),
        ({"propensity": lambda log: log["propensity"] / 2}, "average 1.94"),
        ({"shares": (0.6, 0.4, 0)}, "explored all choices"),
        ({"size": 90}, "differ too much"),
        ({"new": lambda log: np.append(log["new"][1:], 2)}, "new is outside [0, 1] in 1 of 6,000"),
    ],
)
def test_a_log_that_cannot_support_its_estimate_gets_a_warning(tmp_path, keys, warning):
    result = evaluate_policy(tmp_path / "log.csv", **keys)
    assert warning in json.loads(result.stdout)["warnings"][0]
    assert warning in result.stderr


@pytest.mark.parametrize("shares", [(0.6, 0.3, 0.1), (0.96, 0.02, 0.02), (1 / 3,) * 3])
def test_a_valid_log_with_rounded_propensities_gets_no_warning(tmp_path, shares):
    result = evaluate_policy(
        tmp_path / "a.csv", shares, propensity=lambda log: log["propensity"].round(2)
    )
    _, low, high = json.loads(result.stdout)["snips"]
    assert (low < 0.5 < high, result.stderr) == (True, "")


@pytest.mark.parametrize("name", ["new", "propensity"])
def test_a_column_without_probabilities_is_rejected(tmp_path, name):
    result = evaluate_policy(tmp_path / "log.csv", **{name: lambda log: log["segment"]})
    assert result.exit_code != 0
    assert f"column {name} is outside [0, 1]" in " ".join(result.output.split())


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--propensity", "propensty"], "did you mean propensity?"),
        (["--target", "other"], "name the right one with --target"),
        (["--target", "1.5"], "is not a probability"),
        (["--model", "score"], "needs two comma-separated columns"),
        (
            ["--reward", "greedy_score", "--target", "item", "--propensity", "position"],
            "fewer than two requests",
        ),
    ],
)
def test_data_missing_from_a_log_is_reported(
    tmp_path: Path, arguments: list[str], said: str
) -> None:
    write_log(tmp_path / "log.csv", 1)
    result = CliRunner().invoke(app, ["evaluate", str(tmp_path / "log.csv"), *arguments])
    assert result.exit_code != 0
    assert said in " ".join(result.output.split())


@pytest.mark.parametrize(
    ("row", "said"),
    [("much,25,1", "column click has no number"), ("1,25,1", "goes up to 25: give probabilities")],
)
def test_problem_that_affects_all_rows_is_reported(tmp_path: Path, row: str, said: str) -> None:
    (tmp_path / "log.csv").write_text(f"click,propensity,greedy\n{row}\n{row}\n")
    result = CliRunner().invoke(app, ["evaluate", str(tmp_path / "log.csv")])
    assert said in " ".join(result.output.split())


def test_empty_log_is_reported_as_having_no_records(tmp_path: Path) -> None:
    for text in ("", "click,propensity,greedy\n"):
        (tmp_path / "log.csv").write_text(text)
        result = CliRunner().invoke(app, ["evaluate", str(tmp_path / "log.csv")])
        assert "the log has no records" in " ".join(result.output.split())


@pytest.mark.parametrize("first", ["0", ""])
def test_multi_partition_stream_is_evaluated_as_one_log(tmp_path: Path, first: str) -> None:
    """As several joiners write it; the folder of all streams is none."""
    for part in range(2):
        with LogWriter(tmp_path / "examples" / str(part or first), ManualClock(0)) as log:
            log.append(pa.RecordBatch.from_pydict({"click": [part, 1], "propensity": [0.5] * 2}))
    found = run(tmp_path / "examples", "--target", 0.5)
    assert (found["requests"], found["logged"][0]) == (4, 0.75)
    with LogWriter(tmp_path / "actions", ManualClock(0)) as log:
        log.append(pa.RecordBatch.from_pydict({"click": [1]}))
    result = CliRunner().invoke(app, ["evaluate", str(tmp_path)])
    assert "the folder contains several streams: actions" in " ".join(result.output.split())


def write_joined(path, rows, policy="wait", first_us=None):
    labels = LabelSpec("click", "click", 100), LabelSpec("buy", "buy", 100)
    spec = JoinSpec(labels, policy, first_us, tallied=frozenset({"request_id", "item"}))
    examples = step(Joiner(spec), rows, AFTER_ALL).examples
    with LogWriter(path, ManualClock(0)) as log:
        log.append(examples)
    return examples


@pytest.mark.parametrize("places", [1, 3])
@pytest.mark.parametrize("policy", [("wait",), ("fake_negatives",), ("two_windows", 20)])
def test_follow_up_and_count_only_records_are_not_counted_as_decisions(tmp_path, policy, places):
    rows = [
        record(request, item=place, position=place, propensity=0.5, greedy=int(request != "a"))
        for request in "abcd"
        for place in range(places)
    ]
    for request, at_us, action in (
        ("a", 50, "click"),
        ("b", 9, "click"),
        ("b", 50, "buy"),
        ("c", 50, "click"),
    ):
        rows.append(record(request, at_us, item=places - 1, action=action))
    write_csv(write_joined(tmp_path / "log", rows, *policy), tmp_path / "log.csv")
    found = run(tmp_path / "log")
    assert (found["requests"], found["left_out"], found["logged"][0]) == (4, 0, 0.75)
    assert found["ips"][0] == 2 * 2**places / 4
    assert run(tmp_path / "log.csv") == found


def test_slates_that_the_client_changed_are_left_out_with_a_warning(tmp_path):
    slates = [0, 1, 2], [0], [1, 0, 2], [0, 2], [3, 1], [None, 1], [None, 0], [0, 1, 2, 3]
    rows = [row for n, items in enumerate(slates) for row in (*candidates(n), report(n, items))]
    write_joined(tmp_path, rows)
    result = CliRunner().invoke(app, ["evaluate", str(tmp_path), "--target", "0.5", "--json"])
    found = json.loads(result.stdout)
    assert (found["requests"], found["changed_requests"]) == (2, 6)
    assert "changed the slate in 6 of 8" in result.stderr


@pytest.mark.parametrize(
    ("rewards", "mean", "warning"),
    [
        ([0, 0, 0, 1], 0.25, None),
        (["no", "No", "no", "yes"], 0.25, None),
        ([-1, -1, -1, 1], 0.25, "click has -1/1"),
        ([1, 1, 1, 2], 0.25, "click has 1/2"),
        ([-1, -1, 0, 1], -0.25, None),
        ([-1, -1, 0.5, 1], -0.125, None),
    ],
)
def test_a_binary_reward_is_read_as_in_training(rewards, mean, warning, tmp_path):
    write_csv(pa.table({"click": rewards * 100, "propensity": [0.5] * 400}), tmp_path / "log.csv")
    arguments = ["evaluate", str(tmp_path / "log.csv"), "--target", "0.5", "--json"]
    found = json.loads(CliRunner().invoke(app, arguments).stdout)
    assert (found["logged"][0], found["ips"][0]) == pytest.approx((mean, mean))
    assert [warning.partition(",")[0] for warning in found["warnings"]] == (
        [warning] if warning else []
    )


def test_deferred_reward_counts_for_the_requests_whose_window_has_ended(tmp_path):
    buy = LabelSpec("buy", "buy", 1_000, is_deferred=True, given=("click",))
    spec = JoinSpec((LabelSpec("click", "click", 100), buy), tallied=frozenset({"item"}))
    rows = [
        record(request, 500 * (request == "e"), item=0, propensity=1, greedy=1)
        for request in "abcde"
    ]
    rows += [record(request, 9, item=0, action="click") for request in "ab"]
    rows.append(record("a", 900, item=0, action="buy"))
    with LogWriter(tmp_path, ManualClock(0)) as log:
        log.append(step(Joiner(spec), rows, 1_200).examples)
    for reward, expected in {"click": (5, 2 / 5), "buy": (4, 1 / 4)}.items():
        found = run(tmp_path, "--reward", reward)
        assert (found["requests"], found["logged"][0]) == expected


def test_requests_of_a_model_that_ranks_by_value_count_without_a_greedy_score(tmp_path):
    rows = ["click,propensity,greedy,score,greedy_score", *["0,1,1,0.2,0.2", "1,1,1,0.7,"] * 2]
    (tmp_path / "log.csv").write_text("\n".join(rows))
    found = run(tmp_path / "log.csv")
    assert (found["requests"], found["doubly_robust"][0]) == (4, 0.5)
