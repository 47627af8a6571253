"""`import trilith`: jobs, events and features from Python."""

from __future__ import annotations

import doctest
import itertools
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

import trilith
from tests.processes import Forked, run_program
from trilith.base.errors import SpecError
from trilith.cluster.errors import RunError
from trilith.ingest.errors import RecordsError, SinkError
from trilith.job.errors import JobFileError
from trilith.serving.errors import BadRequestError
from trilith.serving.requests import row_wise_request

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import F64
    from trilith.serving.requests import FeatureValue

pytestmark = pytest.mark.system

DOCS = Path(__file__).parents[2] / "docs" / "tutorials" / "python.md"


def band(price: F64, category: list[str | None]) -> list[str]:
    return [f"{name}/{p > 10}" for name, p in zip(category, price, strict=True)]


JOB: dict[str, Any] = {
    "job": "shop",
    "label": {"column": "click"},
    "computed": {"band": {"function": band, "of": {"price": "number", "category": "text"}}},
    "features": [{"name": "band", "kind": "categorical"}],
    "model": {"kind": "logistic"},
    "serve": {"listen": "127.0.0.1:0", "sync_interval": "50ms"},
}


def purchases(count: int | None) -> Iterator[dict[str, Any]]:
    """Only dear lamps are bought; prices come as numbers and as texts."""
    rng = np.random.default_rng(3)
    for number in itertools.count() if count is None else range(count):
        price, category = float(rng.integers(1, 21)), str(rng.choice(["lamp", "chair"]))
        click = int(price > 10 and category == "lamp")
        yield {
            "price": price if number % 2 else str(price),
            "category": category,
            "click": click,
        }


def test_job_trains_on_in_memory_events_with_a_custom_feature() -> None:
    found = trilith.Job(JOB).train(purchases(2_000))
    assert found.examples == 2_000
    assert found.log_loss is not None
    assert found.log_loss < 0.05


def test_job_trains_on_an_endless_generator_while_serving() -> None:
    with trilith.Job(JOB).serve(purchases(None)) as loop:
        loop.wait_for(examples=500)
        items: list[dict[str, FeatureValue]] = [
            {"price": 15, "category": "lamp"},
            {"price": 5, "category": "lamp"},
        ]
        liked = other = shared = 0.0
        while not (liked > 0.5 > other and abs(shared - liked) < 0.05):  # it learns meanwhile
            liked, other = loop.predict({}, items, timeout_s=60).probabilities
            [shared] = loop.predict(
                {"category": "lamp"}, [{"price": "15"}], timeout_s=60
            ).probabilities
        with pytest.raises(SinkError, match="events service"):
            loop.feedback("a", "lamp")


def test_error_in_the_event_generator_reaches_the_caller() -> None:
    def broken() -> Iterator[dict[str, Any]]:
        yield from purchases(3)
        raise ConnectionError("the shop has closed")

    with trilith.Job(JOB).serve(broken()) as loop, pytest.raises(RunError, match="has closed"):
        loop.wait_for(examples=4)


def test_failing_or_missing_function_is_named_in_the_error() -> None:
    gone = {"band": {"function": "shop_features:gone", "of": {"price": "number"}}}
    with pytest.raises(JobFileError, match=r"computed\.band: .*cannot be imported"):
        trilith.Job({**JOB, "computed": gone}).train(purchases(1))


def test_api_misuse_raises_explanatory_errors() -> None:
    nameless = {"band": {"function": lambda price: price, "of": {"price": "number"}}}
    with pytest.raises(SpecError, match="at the top of a module"):
        trilith.Job({**JOB, "computed": nameless}).train(purchases(1))
    with pytest.raises(RecordsError, match="found str"):
        trilith.Job(JOB).train(["hist.csv"])
    with pytest.raises(BadRequestError, match="wrap a single candidate in a list"):
        row_wise_request({}, {"price": 1})  # type: ignore[arg-type]


def test_the_program_in_the_docs_runs(tmp_path: Path) -> None:
    [program] = re.findall(r"```python\n(import trilith\n.*?)```", DOCS.read_text(), re.DOTALL)
    process = Forked(run_program, program, tmp_path)
    assert process.stdout.read() == "2 examples learned\n"
    assert process.end(60.0) == 0


def test_the_examples_in_the_docstrings_run() -> None:
    docstrings = [cls.__doc__ or "" for cls in (trilith.Job, trilith.Loop, trilith.Client)]
    assert all(">>>" in docstring for docstring in docstrings)
    examples = doctest.DocTestParser().get_doctest(
        "\n\n".join(docstrings), {"trilith": trilith}, "trilith", None, None
    )
    assert doctest.DocTestRunner(verbose=False).run(examples).failed == 0
