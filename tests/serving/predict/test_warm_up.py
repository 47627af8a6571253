"""A server's warm-up is cheap, loads the kernels of later requests, and lets every valid model serve."""

from unittest.mock import patch

import numpy as np
import pytest

from tests.called_kernels import called_kernels
from tests.e2e.shop import ITEM, USER, open_job_store, query, records, shop_job, train
from tests.serving.predict.test_fast_path import MODELS, WAYS
from trilith.base.clock import ManualClock
from trilith.model.features import FeatureSpec, Numeric
from trilith.model.models.mlp import Mlp
from trilith.serving.predict.warm_up import typical_numbers
from trilith.serving.requests import packed_request
from trilith.serving.server.handlers import ModelHandlers
from trilith.serving.server.metrics import ServingMetrics


def handlers_of(predictor):
    return ModelHandlers(predictor, ServingMetrics(predictor.replica), ManualClock(), 10_000)


@pytest.mark.parametrize("kind", MODELS)
def test_warm_up_reaches_the_kernels_of_explanations_and_large_requests(kind):
    predictor = WAYS[kind].predictor
    handlers, context = handlers_of(predictor), {"age": 3, "price": 2}
    loaded = called_kernels(handlers.warm_up_model)
    assert called_kernels(predictor.explain, query(predictor, context, [{"item_id": 1}])) <= loaded
    request = packed_request(context, {"item_id": [*range(5_000)]})
    features = handlers._extract_features(handlers.decode(request.SerializeToString()), 0)
    assert {"unique_fids"} < called_kernels(predictor.predict_from_features, features) <= loaded


def test_layers_score_few_examples():
    with patch.object(Mlp, "forward", autospec=True, side_effect=Mlp.forward) as forward:
        handlers_of(WAYS["dcn"].predictor).warm_up_model()
    assert 0 < sum(len(call.args[1]) for call in forward.call_args_list) <= 4


@pytest.mark.parametrize(
    ("transform", "mean"), [("none", 3), ("sqrt", 3), ("log1p", -2), ("signed_log1p", -2)]
)
def test_a_typical_number_is_the_mean(transform, mean):
    feature = Numeric("x", "x", transform=transform, mean=mean)
    value = typical_numbers(FeatureSpec((feature,)))["x"]
    assert feature.to_model_input(np.array(value)) == pytest.approx(0)


@pytest.mark.system
@pytest.mark.parametrize(("how", "mean"), [("index", 5), ("divide", 0)])
def test_a_module_that_takes_only_some_numbers_is_served(tmp_path, caplog, how, mean):
    pytest.importorskip("torch")
    shown = [record | {"domain": 5 + at % 3} for at, record in enumerate(records(100))]
    features = [USER, ITEM, {"name": "domain", "kind": "numeric", "mean": mean}]
    model = {"kind": "torch", "module": "tests.model.modules:Partial", "served_by": "torch"}
    model["arguments"] = {"how": how}
    train(job := shop_job(tmp_path, shown, features=features, model=model))
    predictor = open_job_store(job).predictor(ManualClock())
    handlers_of(predictor).warm_up_model()
    assert ("served anyway" in caplog.text) == (how == "divide")
    assert 0 < predictor.predict(query(predictor, {}, shown[:1])).probabilities[0] < 1
