"""Run every program of the DataFrame tutorial, including those that need scikit-learn and River."""

from pathlib import Path

import pytest

from tests.test_docs import FENCE, text_of

pytestmark = pytest.mark.system


def test_the_programs_of_the_tutorial_run_in_order(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = {}
    for _, language, block in FENCE.findall(text_of(Path("docs/tutorials/dataframes.md"))):
        if language == "python":
            exec(block, names)  # noqa: S102
            names["train"] = names["train"][:20_000]  # keeps the grid search short
    assert names["search"].best_score_ > 0.65
