"""An active base-rate floor is stored, served and exported, and can be turned off."""

import numpy as np
import pytest

from tests.e2e.exported import export, exported_predict
from tests.e2e.shop import ITEM, USER, open_job_store, query, records, shop_job, train
from trilith.base.clock import SystemClock
from trilith.ps.store.resume import ResumeSpec
from trilith.serving.exploration.policies import Explore, Ucb

pytestmark = pytest.mark.system


def test_base_rate_shrinkage_is_served_until_the_job_disables_it(tmp_path):
    rng = np.random.default_rng(0)
    noise = [record | {"click": int(rng.random() < 0.3)} for record in records()]
    keys = {"features": [USER, ITEM], "negatives": {"keep": 0.5}, "serve": {"uncertainty": True}}

    def served(job):
        train(job, resume_from=ResumeSpec(accepts_change=True))
        predictor = open_job_store(job).predictor(SystemClock())
        return predictor.explore(query(predictor, {}, noise[:40]), Explore(Ucb(), 10), "request")

    job = shop_job(tmp_path, noise, **keys)
    on = served(job)
    assert export(job, "--format", "onnx", "--job", job).exit_code == 0
    np.testing.assert_allclose(exported_predict(job)(noise[:40])[:, 0], on.probabilities, atol=1e-5)
    off = served(shop_job(tmp_path, noise, **keys, train={"floor": False}))
    assert on.probabilities.std() < off.probabilities.std() / 2
    np.testing.assert_array_equal(on.slate.candidates, off.slate.candidates)
    np.testing.assert_array_equal(on.deviations, off.deviations)
