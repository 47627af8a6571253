"""A model with stored and fixed features predicts and logs the same on the fast path as on the general one."""

import numpy as np
import pytest

from tests.e2e.shop import FEATURES, FIRST_S, ITEM, USER, open_job_store, query, shop_job, train
from trilith.base.clock import SystemClock
from trilith.serving.exploration.policies import Explore, SlateRequest, Thompson
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.requests import row_wise_request

pytestmark = pytest.mark.system

TAGS = {"name": "tags", "kind": "multi_valued", "separator": "|", "attribute_of": "item"}
LIST = {"name": "tags", "kind": "multi_valued", "separator": "|", "pooling": "mean"}
FIXED = [
    {"name": "age", "kind": "numeric", "in_requests": 3},
    {"name": "band", "kind": "categorical", "column": "age", "in_requests": 2},
]
PAIR = {"name": "pair", "kind": "cross", "of": ["user", "brand"]}
CANDIDATES = [
    {"item": "i3"},
    {"item": "i4", "brand": "b0", "price": 2.5, "tags": "a|b"},
    {"item": "new", "age": 7},
]


@pytest.mark.parametrize("features", [[*FEATURES, TAGS, PAIR, *FIXED], [USER, ITEM, LIST, *FIXED]])
def test_fast_and_general_paths_agree(tmp_path, features):
    job = shop_job(
        tmp_path,
        features=features,
        statistics="auto",
        model={"kind": "deepfm"},
        serve={"uncertainty": True},
    )
    train(job)
    predictor = open_job_store(job).predictor(SystemClock())
    assert FastPathReader.can_read(predictor.spec)
    reader = FastPathReader(predictor.spec, 100, None)

    def read(candidates):
        request = reader.decode(row_wise_request({"user": 5}, candidates).SerializeToString())
        return reader.extract_features(request, FIRST_S * 1_000_000)

    candidates = [
        {k: v for k, v in candidate.items() if k in predictor.fields} for candidate in CANDIDATES
    ]
    wanted = SlateRequest(Explore(Thompson()), "r")
    found = predictor.predict_from_features(read(candidates), wanted)
    expected = predictor.predict(query(predictor, {"user": 5}, candidates), wanted)
    np.testing.assert_allclose(found.deviations, expected.deviations, rtol=1e-5)
    np.testing.assert_allclose(found.slate.scores, expected.slate.scores, rtol=1e-3)
    assert np.ptp(expected.probabilities) > 1e-3
    np.testing.assert_allclose(found.probabilities, expected.probabilities, rtol=1e-4)
    assert found.known.dense.tobytes() == expected.known.dense.tobytes()
    assert found.known.columns() == expected.known.columns()
