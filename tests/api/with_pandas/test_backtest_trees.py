"""LightGBM in `trilith backtest`. It needs SciPy, so it is installed with pandas."""

from __future__ import annotations

import numpy as np
import pytest

from tests.tools.backtest.logs import EXAMPLES, ITEM, backtest, log_job, short_lived_items

pytestmark = pytest.mark.system


def test_trees_see_no_label_before_it_arrives(tmp_path) -> None:
    label = {"column": "label", "delay": "1h"}
    found = backtest(log_job(tmp_path, short_lived_items(), label=label, statistics="auto"))
    assert found["methods"]["LightGBM"]["auc"] == pytest.approx(0.5, abs=0.05)


@pytest.mark.parametrize("loss", ["logistic", "squared"])
def test_trees_win_if_an_id_a_list_and_a_number_interact(tmp_path, loss) -> None:
    random = np.random.default_rng(3)
    items, prices = random.integers(0, 6, EXAMPLES), random.random(EXAMPLES)
    is_new = random.random(EXAMPLES) < 0.7
    columns = {
        "item": items,
        "price": prices,
        "tags": [["sale", "new"] if new else ["sale"] for new in is_new],
        "label": ((items < 2) ^ (prices < 0.3) ^ is_new).astype(int),
    }
    features = [
        ITEM,
        {"name": "price", "kind": "numeric"},
        {"name": "tags", "kind": "multi_valued"},
    ]
    label = {"column": "label", "loss": loss}
    found = backtest(log_job(tmp_path, columns, label=label, features=features), "--every", "3d")
    assert found["answer"] == "no"
    assert "LightGBM every 3d" in found["verdict"]
    assert found["methods"]["LightGBM"]["loss"] < 0.1 * found["methods"]["base rate"]["loss"]
