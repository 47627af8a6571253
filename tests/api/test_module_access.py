"""A Model gives its trained PyTorch module, and that module's real inputs."""

import re
import sys
from pathlib import Path

import numpy as np
import pytest

import trilith
from tests.e2e.shop import BEFORE, FEATURES, PRICE, records, shop_job
from trilith.base.errors import SpecError
from trilith.ingest.errors import RecordsError

torch = pytest.importorskip("torch", reason="the extra torch is not installed")
nn = torch.nn

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore::trilith.DataWarning")]

ROOT = Path(__file__).parents[2]
RECORDER = {"kind": "torch", "module": f"{__name__}:Recorder", "dim": 4, "served_by": "torch"}
REAL_LOGITS = []


class Recorder(nn.Module):
    def __init__(self, _shapes):
        super().__init__()
        self.top = nn.Sequential(nn.LazyLinear(4), nn.BatchNorm1d(4), nn.Dropout(), nn.Linear(4, 1))

    def encode_context(self, x):
        self.is_synthetic = x.is_synthetic
        return x.histories["before"].sum(1)

    def forward(self, x, context):
        assert x.is_synthetic == self.is_synthetic
        logits = self.top(torch.cat([x.flat, x.numbers, context], 1))[:, 0]
        if not x.is_synthetic:
            REAL_LOGITS.append(logits.detach())
        return logits


@pytest.fixture
def model():
    keys = {"label": "click", "features": FEATURES, "statistics": "auto", "shards": 2}
    return trilith.Model(RECORDER, time={"column": "ts", "unit": "s"}, **keys).fit(records(300, 20))


def test_copies_reproduce_the_logits_and_are_independent(model):
    asked = records(9)
    model.predict(asked)
    expected = REAL_LOGITS[-1]
    module = model.module()
    x = model.module_inputs(asked)
    assert x.lengths["before"].all()

    predictions = model.partial_fit(records(100)).predict(asked)
    torch.testing.assert_close(module(x), expected)
    torch.testing.assert_close(module(x, module.encode_context(x)), expected)

    for tensor in [*model.module().state_dict().values(), model.module_inputs(asked).flat]:
        tensor.zero_()
    np.testing.assert_array_equal(model.predict(asked), predictions)


def test_wide_records_are_predicted_in_parts(model, monkeypatch):
    whole = model.predict(records(50))
    monkeypatch.setattr("trilith.tools.scoring.scorers._VALUES_AT_ONCE", 500)
    np.testing.assert_allclose(model.predict(records(50)), whole, atol=1e-6)
    assert len(REAL_LOGITS[-1]) < 50


def test_a_feed_gives_its_scorer():
    feed = trilith.Model(RECORDER, label="click", candidates={}, features=[BEFORE, PRICE])
    best = feed.fit(records(300, 20)).recommend(3, k=4, request_id="r")
    expected = REAL_LOGITS[-1]

    x = feed.module_inputs([{"user": 3, "item": item} for item in best.items])
    torch.testing.assert_close(feed.module()(x), expected)


def test_invalid_records_and_other_models_are_rejected(model):
    [valid] = records(1)
    with pytest.raises(RecordsError, match="row 1 is invalid"):
        model.module_inputs([valid, valid | {"look": [1.0]}])
    with pytest.raises(RecordsError, match="no rows"):
        model.module_inputs([])
    with pytest.raises(SpecError, match="no PyTorch module"):
        trilith.Model("logistic", label="click", features=["item"]).fit(records(50)).module()


def test_checks_and_warm_ups_are_synthetic(tmp_path):
    REAL_LOGITS.clear()
    job = trilith.Job(shop_job(tmp_path, records(100), model=RECORDER, store=None))
    job.train()
    job.model._require_engine("test").predictor.warm_up_model()
    assert [*map(len, REAL_LOGITS)] == [50, 50]


def test_the_example_in_the_guide_runs(tmp_path, monkeypatch):
    guide = (ROOT / "docs/guides/pytorch.md").read_text("utf-8")
    for name, text in re.findall(r"```\w+\n# (\S+)\n(.*?)```", guide, re.DOTALL):
        (tmp_path / name).write_text(text)
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delitem(sys.modules, "my_ranker", raising=False)

    names = {}
    code = guide.split("## Debug a module")[1].split("```python")[1].split("```")[0]
    exec(code, names)  # noqa: S102
    del sys.modules["my_ranker"]
    assert names["logits"].shape == (2,)
