"""Run a job that trains and serves in this process, for the duration of a test."""

from __future__ import annotations

import inspect
import threading
import traceback
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from tests.conditions import until
from trilith.base.clock import SystemClock
from trilith.base.rpc.tokens import pick_internal_token
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job.warmup import warm_up
from trilith.model.pipeline import Pipeline
from trilith.serving.client import PredictClient
from trilith.serving.predict.predictor import Predictor

if TYPE_CHECKING:
    from collections.abc import Iterator

    import pytest

    from trilith.job.plan import Plan
    from trilith.model.batch import Batch
    from trilith.serving.prediction import Prediction


@contextmanager
def serving(plan: Plan, **options: Any) -> Iterator[LocalRun]:
    """Kernels are compiled, and it answers. options: of LocalRun."""
    warm_up(plan)
    stop = threading.Event()
    with LocalRun(plan, clock=SystemClock(), serve=True, **options) as run:
        run.start_servers()
        training = threading.Thread(target=run.run, args=(stop,), kwargs={"hold": True})
        training.start()
        try:
            with PredictClient(
                run.addresses, timeout_s=60.0, token=pick_internal_token(plan.serve.tokens)
            ) as client:
                until(lambda: client.get_model().ready, "the model is complete")
            yield run
        finally:
            stop.set()
            training.join()


def capture_scored_batches(patch: pytest.MonkeyPatch) -> list[Batch]:
    """Return a list that collects every batch that a server scores from now on."""
    responded: list[Batch] = []
    predict_batch = Predictor.predict_batch

    forward_candidates = Pipeline.forward_candidates

    def record(batch: Batch) -> None:
        # Skip the warm-up, which runs at the same time as the first requests.
        if all(
            frame.f_code.co_name != "warm_up_model"
            for frame, _ in traceback.walk_stack(inspect.currentframe())
        ):
            responded.append(batch)

    def watch(self: Predictor, batch: Batch, wanted=None, **options) -> Prediction:
        record(batch)
        return predict_batch(self, batch, wanted, **options)

    def watch_candidates(model, candidates):
        record(candidates.to_inputs().batch)
        return forward_candidates(model, candidates)

    patch.setattr(Pipeline, "forward_candidates", watch_candidates)
    patch.setattr(Predictor, "predict_batch", watch)
    return responded
