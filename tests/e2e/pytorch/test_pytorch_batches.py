"""PyTorch modules on the batches of a stream: single examples, single slates, and users without a history."""

from __future__ import annotations

import numpy as np
import pytest

from tests.e2e.exported import check_export
from tests.e2e.shop import (
    BEFORE,
    ITEM,
    PRICE,
    USER,
    open_job_store,
    query,
    records,
    shop_job,
    train,
)
from trilith.base.clock import SystemClock
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.model.models.pytorch.batch_norm import streaming_batch_norm

torch = pytest.importorskip("torch", reason="the extra torch is not installed")


def module_job(folder, shown, module, arguments=None, **changes):
    model = {"kind": "torch", "module": f"tests.model.modules:{module}", "dim": 4}
    model |= {"arguments": arguments, "served_by": "torch"}
    return shop_job(folder, shown, **{"features": [USER, ITEM, BEFORE], "model": model} | changes)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["attention", "transformer", "packed", "mean", "nan_in_gradient"])
def test_empty_histories_and_single_examples_are_trained_on_and_served(tmp_path, how) -> None:
    job = module_job(tmp_path, records(31), "Sequence", {"how": how}, train={"batch_size": 10})
    progress = train(job)[1]
    assert (progress.examples, dict(progress.quarantined)) == (31, {})
    predictor = open_job_store(job).predictor(SystemClock())
    examples = [{"user": "new", "item": "i7"}, *records(3)]
    together = predictor.predict(query(predictor, {}, examples)).probabilities
    alone = [
        predictor.predict(query(predictor, {}, [example])).probabilities[0] for example in examples
    ]
    assert alone == pytest.approx(together, abs=1e-6)


@pytest.mark.more
@pytest.mark.parametrize("how", ["attention", "transformer", "recurrent", "mean"])
def test_the_export_of_a_sequence_model_agrees_with_the_server(tmp_path, how) -> None:
    # These modules cannot learn the shop's own labels, and the comparison needs predictions that vary.
    shown = [record | {"click": record["user"] % 2} for record in records()]
    check_export(module_job(tmp_path, shown, "Sequence", {"how": how}))


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ({"how": "masked_by_values"}, r"NaN .* history before is empty.* x\.lengths\['before'\]"),
        ({"how": "sorted_only"}, r"modules\.py:\d+: .*enforce_sorted=False"),
        ({"how": "recurrent", "batch_first": False}, "other examples .* batch_first=True"),
        ({"how": "unit_entries"}, "NaN or infinity for the zeros that pad a history"),
        ({"how": "centered"}, "depends on the other examples"),
        ({"how": "trimmed"}, "depends on the other examples"),
        ({"how": "always_dropped"}, "different logits for the same batch"),
    ],
)
def test_invalid_module_is_rejected_with_a_suggested_fix(tmp_path, arguments, says) -> None:
    with pytest.raises(JobFileError, match=says):
        resolve_plan(load_job(module_job(tmp_path, records(1), "Sequence", arguments)))


def test_a_module_that_fails_on_a_missing_number_is_reported(tmp_path, caplog) -> None:
    job = module_job(tmp_path, records(1), "UnitNumbers", features=[ITEM, PRICE])
    resolve_plan(load_job(job))
    assert "returns NaN or infinity for inputs of zeros" in caplog.text


@pytest.mark.system
def test_module_with_own_batch_statistics_warns_and_handles_one_example(tmp_path, caplog) -> None:
    progress = train(module_job(tmp_path, records(51), "Sequence", {"how": "own_average"}))[1]
    assert (progress.examples, dict(progress.quarantined)) == (51, {})
    assert "Sequence updates average from each batch" in caplog.text


@pytest.mark.system
@pytest.mark.parametrize("slate", [5, 64])
def test_batch_norm_keeps_variance_between_users_with_one_slate_per_batch(tmp_path, slate) -> None:
    shown = [{**record, "age": at // slate % 2 * 4} for at, record in enumerate(records(1_280))]
    features = [USER, {"name": "age", "kind": "numeric", "scale": 1}]
    job = module_job(tmp_path, shown, "Normalized", features=features, train={"batch_size": slate})
    train(job)
    _, variance = (
        open_job_store(job).read_replica(SystemClock()).read({}).dense["buffer.norm.running_var"]
    )
    assert 3 < variance < 5, "the ages 0 and 4 have the variance 4"


@pytest.mark.parametrize("shape", [(1, 3), (64, 3), (16, 3, 5)])
def test_a_batch_norm_trains_with_the_statistics_that_it_serves_with(shape) -> None:
    x = np.random.default_rng(1).normal(2, 3, shape).astype(np.float32)
    norm = torch.nn.BatchNorm1d(3)
    with torch.no_grad():
        norm.weight.copy_(torch.tensor([1, 2, 3]))
        norm.bias.copy_(torch.tensor([4, 5, 6]))
        with streaming_batch_norm(len(x)):
            trained = norm(torch.from_numpy(x))
        np.testing.assert_allclose(trained, norm.eval()(torch.from_numpy(x)), atol=1e-5)
    # The initial statistics are those of the values -1 and 1.
    values, share = np.moveaxis(x, 1, -1).reshape(-1, 3), 0.1 * len(x) / 64
    pooled = np.vstack([values, [[-1] * 3, [1] * 3]])
    weights = [share / len(values)] * len(values) + [(1 - share) / 2] * 2
    mean = np.average(pooled, 0, weights)
    np.testing.assert_allclose(norm.running_mean, mean, rtol=1e-5)
    np.testing.assert_allclose(norm.running_var, np.average((pooled - mean) ** 2, 0, weights), 1e-5)
