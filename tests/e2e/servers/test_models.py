"""A job's servers also serve a challenger that another job trains, and promote it without a failed request."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from tests.conditions import until
from tests.e2e.jobs import job_text
from tests.e2e.served_models import (
    DEADLINE_S,
    background_requests,
    is_ready,
    plan_of,
    source_of,
    train_model,
)
from tests.e2e.serving import serving
from trilith.base.errors import NoCheckpointError, NoStoreError, PsError, SpecError
from trilith.ps.store.records.serving_record import ModelSource
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system


def test_challenger_is_promoted_and_demoted_under_traffic(tmp_path: Path) -> None:
    candidate = train_model(tmp_path, "candidate", model={"kind": "fm", "dim": 4})
    champion = source_of(tmp_path, "champion")
    with serving(plan_of(champion, tmp_path)) as run, background_requests(run.addresses) as answers:
        target = run.target
        [alone] = target.models()
        assert (alone.name, alone.label, alone.share) == ("champion", "live", 1.0)
        target.add_model(candidate, 0.5, new_columns=False)
        until(lambda: answers["candidate"] > 0)
        until(lambda: bool(run.coordinator.is_finished))
        until(lambda: all(model.behind_s == 0.0 for model in target.models()))
        live, other = target.promote("candidate", max_behind_s=60.0)
        assert (live.name, live.share, other.name, other.share) == ("candidate", 1.0, "champion", 0)
        before = answers["champion"]
        until(lambda: answers["candidate"] > 100)
        assert answers["champion"] <= before + 1  # which was under way
        # Both have learned from the same examples.
        scores = {model.name: model.score for model in target.models()}
        assert scores["candidate"] is not None
        assert scores["champion"] is not None
        assert scores["champion"].examples == scores["candidate"].examples > 0
        with pytest.raises(SpecError, match="promote another model first"):
            target.remove_model("candidate")
    # The choice outlasts the job, and nobody is answered by the old model in between.
    with serving(plan_of(champion, tmp_path)) as run, background_requests(run.addresses) as answers:
        until(lambda: answers["candidate"] > 10)
        assert set(answers) == {"candidate"}
        run.target.promote("champion", max_behind_s=60.0)
        run.target.remove_model("candidate")
        until(lambda: answers["champion"] > 10)
        assert [model.name for model in run.target.models()] == ["champion"]


def test_unservable_model_is_rejected_with_a_suggested_fix(tmp_path: Path) -> None:
    segment = {"name": "segment", "kind": "categorical", "column": "user_segment"}
    wider = train_model(tmp_path, "wider", features=[segment])
    with serving(plan_of(source_of(tmp_path, "champion"), tmp_path)) as run:
        target = run.target

        def rejected(source: ModelSource, kind: type[PsError], match: str) -> None:
            with pytest.raises(kind, match=match):
                target.add_model(source, 0.0, new_columns=False)

        rejected(source_of(tmp_path, "new"), NoCheckpointError, "holds no model yet")
        alike = source_of(tmp_path, "champion", features=[segment])
        alike = replace(alike, store=str(tmp_path / "store-wider"))
        rejected(alike, SpecError, "is already served; rename the other job")
        rejected(
            ModelSource("", job_text(job="x"), "x.yaml"), NoStoreError, "needs a checkpoint store"
        )
        rejected(ModelSource("", "job: [", "x.yaml"), SpecError, "x.yaml")
        # Whoever may add models gets neither the secrets of this process nor has it run code.
        rejected(ModelSource("", job_text(job="${HOME}"), "x.yaml"), SpecError, "HOME is not set")
        band = {"band": {"function": "no_such_module:f", "of": {"user_id": "number"}}}
        rejected(source_of(tmp_path, "new", computed=band), SpecError, "cannot load new code")
        rejected(wider, SpecError, "reads user_segment, which no served model reads")
        past = train_model(tmp_path, "past", source={"format": "synthetic", "records": 500})
        target.add_model(past, 0.0, new_columns=False)
        until(lambda: is_ready(target, "past"))
        until(lambda: bool(run.coordinator.is_finished))
        until(lambda: max(model.behind_s or 0.0 for model in target.models()) > 0.0)
        until(
            lambda: "ended" in [model.trainer and model.trainer.state for model in target.models()]
        )
        with pytest.raises(
            SpecError, match="its job has ended: start it again, or allow the lag with"
        ):
            target.promote("past", max_behind_s=0.0)
        target.remove_model("past")
        target.add_model(wider, 0.0, new_columns=True)
        until(lambda: is_ready(target, "wider"))
        with PredictClient(run.addresses, timeout_s=DEADLINE_S) as client:
            for model in ("champion", "wider"):
                context = {"user_id": 1, "user_segment": 2}
                assert client.predict(context, [{"item_id": 1}], model=model).model == model
        with pytest.raises(SpecError, match="there is no model 'x'"):
            target.promote("x", max_behind_s=60.0)
        with pytest.raises(SpecError, match="cannot be removed"):
            target.remove_model("champion")
        assert [model.name for model in target.models()] == ["champion", "wider"]
