"""The runner applies the steps in order, and keeps each batch in flight until the shards acknowledge it."""

from collections import deque
from types import SimpleNamespace
from unittest.mock import Mock, call

from trilith.worker.learning.learners import BatchOutcome, Ready
from trilith.worker.learning.step import BatchResult
from trilith.worker.learning.step_runner import StepRunner


class SlowShards:
    """A learner whose pushes are acknowledged only when the test says so."""

    needs_lookups = is_full = False

    def __init__(self):
        self.queued, self.pushed, self.acknowledged = [], [], []

    @property
    def has_next(self):
        return bool(self.queued)

    def enqueue(self, ready):
        self.queued.append(ready)

    def train_next(self):
        self.pushed.append(BatchOutcome(self.queued.pop(0).prepared, BatchResult(None)))

    def acknowledge(self):
        self.acknowledged.append(self.pushed.pop(0))

    def collect(self):
        outcomes, self.acknowledged = self.acknowledged, []
        return outcomes

    def close(self):
        return self.collect(), self.pushed


def batch_of(records):
    return Ready(SimpleNamespace(records=SimpleNamespace(begin=0, end=records)), {})


def test_steps_run_in_order_and_see_only_the_unacknowledged_batches():
    learner, in_flight, seen = SlowShards(), deque(), []

    def first(ready):
        seen.append([earlier.prepared.records.end for earlier in in_flight])
        return ready.with_updates({"table": "first", "other": "first"})

    steps = [first, lambda ready: ready.with_updates({"table": "second"})]
    runner = StepRunner(steps, learner, in_flight)
    for records in 1, 2:
        runner.enqueue(batch_of(records))
        runner.train_next()
    learner.acknowledge()
    runner.collect()
    runner.enqueue(batch_of(3))
    assert seen == [[], [1], [2]]
    assert learner.queued[0].state.updates == {"table": "second", "other": "first"}


def test_a_batch_waits_for_the_other_workers_after_its_steps():
    learner, pacing, step = SlowShards(), Mock(), Mock(side_effect=lambda ready: ready)
    pacing.may_push.return_value = False
    runner = StepRunner([step], learner, deque(), pacing)
    runner.enqueue(batch_of(5))
    runner.train_next()
    assert (step.call_count, runner.has_next, learner.pushed) == (1, True, [])
    pacing.may_push.return_value = True
    runner.train_next()
    runner.enqueue(batch_of(7))
    runner.train_next()
    learner.acknowledge()
    runner.collect()
    runner.close()
    assert step.call_count == 2
    expected = [call("read"), call("read"), call("acknowledged")]
    assert pacing.advance.call_args_list == expected


def test_unconfirmed_batches_keep_their_own_samples():
    def sample(ready):
        records = ready.prepared.records.end
        return ready._replace(sample=None if records == 2 else f"sample {records}")

    learner = SlowShards()
    runner = StepRunner([sample], learner, deque())
    for records in 1, 2, 3:
        runner.enqueue(batch_of(records))
        runner.train_next()
    learner.acknowledge()
    samples = [[outcome.learned.retrieval for outcome in part] for part in runner.close()]
    assert samples == [["sample 1"], [None, "sample 3"]]
