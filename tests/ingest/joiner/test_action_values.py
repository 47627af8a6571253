"""An action with a value of 0 or less is no positive, unless its label ignores the value."""

import threading

import numpy as np
import pytest

from tests.e2e.jobs import job_text
from tests.ingest.joiner.reference import Action, Impression, examples_in, expected, records
from tests.ingest.joiner.streams import ListSink, ListSource
from trilith.base.clock import ManualClock
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.process import JoinerProcess, JoinPlan
from trilith.ingest.joiner.records import AFTER_ALL
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.job import parse_job
from trilith.job.opening.join import resolve_join_spec

VALUES = [1.0, 0.0, -1.0, 0.25]
SHOWN = [Impression("r", item, 0) for item in range(len(VALUES))]
ACTED = [Action("r", item, 7, "click", value) for item, value in enumerate(VALUES)]
CLICK = LabelSpec("click", "click", 10)


def test_each_label_applies_its_own_action_value_mode():
    labels = {
        name: {"action": "click", "window": "1s", "value": name}
        for name in ("occurred", "ignored", "last")
    }
    job = parse_job(job_text(join={"labels": labels}))
    labels = resolve_join_spec(job).labels
    joiner = Joiner(JoinSpec(labels))
    found = joiner.step(records(SHOWN), records(ACTED), AFTER_ALL).examples.to_pydict()
    assert (found["occurred"], found["ignored"], found["last"]) == ([1, 0, 0, 1], [1] * 4, VALUES)
    assert ["join.labels.occurred.value" in warning for warning in joiner.warnings] == [True, True]


@pytest.mark.system
@pytest.mark.parametrize(
    "policy", [("wait",), ("fake_negatives",), ("two_windows", 5), ("drop", 8)]
)
def test_reward_of_0_is_not_a_click_and_is_reported_once(policy, tmp_path, caplog):
    spec, sink, rng = JoinSpec((CLICK,), *policy), ListSink(), np.random.default_rng(0)
    sources = ListSource({"a": SHOWN}, rng), ListSource({"a": ACTED}, rng, largest=1)
    with JoinerProcess(JoinPlan(spec, *sources, sink, tmp_path), ManualClock(1 << 50)) as process:
        process.run(threading.Event())
    assert examples_in(spec, sink.batches) == expected(spec, SHOWN, [ACTED[0], ACTED[3]])
    assert ["0 or less" in message for message in caplog.messages] == [True, False]


def test_a_reward_of_0_is_not_saved_for_a_restart():
    saved = Joiner(JoinSpec((CLICK,))).step(None, records(ACTED), 0).waiting[0]
    assert saved.values.tolist() == [1.0, 0.25]
