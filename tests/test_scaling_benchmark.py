"""The replay of benchmarks.scaling gives the known answers for small traces, and its hooks fit the product."""

import inspect
from unittest import mock

import pytest

from benchmarks.scaling import hooks
from benchmarks.scaling.projection import project, with_even_reading
from benchmarks.scaling.recorder import Recorder
from benchmarks.scaling.replay import COLLECTOR, READER, TRAINER, Step, Thread, TraceError, replay
from benchmarks.scaling.report import first_bottleneck

MS = 0.001


def trace_of(train_ms, shard_ms, read_ms=1, *, takes_turns=False):
    """Each worker reads a batch, trains on it for its time in `train_ms`, and pushes it to one shard."""
    trace = {}
    for worker, ms in enumerate(train_ms):
        read, pushed, applied = ((event, worker) for event in ("read", "pushed", "applied"))
        turn = [("applied", worker - 1)] if takes_turns and worker else []
        trace[Thread(f"worker {worker}", READER)] = [Step(read_ms * MS, (), (read,), 100)]
        trace[Thread(f"worker {worker}", TRAINER)] = [
            Step(ms * MS, (read,), (pushed,)),
            Step(0, (applied,), examples=100),
        ]
        trace[Thread("shard", worker)] = [Step(shard_ms * MS, (pushed, *turn), (applied,))]
    return trace


@pytest.mark.parametrize(
    ("trace", "ms", "bottleneck"),
    [
        (trace_of([20, 20, 20], 1), 1 + 20 + 3, "workers"),
        (trace_of([2, 2, 2], 1, read_ms=20), 20 + 2 + 3, "reading"),
        (trace_of([2, 2, 2], 10), 1 + 2 + 30, "a shard"),
        (trace_of([20, 2, 2], 4), 1 + 20 + 4, "waiting"),
        (trace_of([20, 2, 2], 4, takes_turns=True), 1 + 20 + 12, "waiting"),
    ],
)
def test_workers_run_in_parallel_and_queue_at_a_shard(trace, ms, bottleneck):
    projection = project(trace)
    assert projection.examples_per_s == pytest.approx(300 / (ms * MS))
    assert projection.bottleneck == bottleneck


@pytest.mark.parametrize(("other_ms", "ms"), [(8, 3.5 + 10), (30, 2 + 30)])
def test_second_thread_shares_the_core_and_runs_while_the_trainer_waits(other_ms, ms):
    trace = trace_of([2], 10, read_ms=0)
    trace[Thread("worker 0", COLLECTOR)] = [Step(other_ms * MS)]
    assert replay(trace) == pytest.approx(ms * MS)


def test_timeout_overlaps_with_other_work():
    trace = {
        Thread("worker", TRAINER): [Step(1 * MS, sleep_s=20 * MS)],
        Thread("worker", READER): [Step(5 * MS)],
    }
    assert replay(trace) == pytest.approx(21 * MS)


def test_reading_ahead_and_skipping_are_charged_to_all_batches():
    reader = Thread("worker", READER)
    steps = with_even_reading({reader: [Step(6, examples=1), Step(0, examples=3), Step(2)]})[reader]
    assert [step.cpu_s for step in steps] == [2, 6, 0]


def test_each_hook_matches_the_arguments_of_its_function(monkeypatch):
    def check_instead_of_wrapping(owner, name=None):
        def check(hook):
            signature = inspect.signature(getattr(owner, name or hook.__name__))
            spec = inspect.getfullargspec(hook)
            (signature.bind_partial if spec.varargs else signature.bind)(*spec.args[1:])

        return check

    monkeypatch.setattr(hooks, "_wraps", check_instead_of_wrapping)
    monkeypatch.setattr(hooks, "mock", mock.Mock())
    hooks.hook_worker(Recorder("worker", None))
    hooks.hook_shard(Recorder("shard", None))
    hooks.grow_batches(0)


def test_missing_event_is_an_error():
    trace = trace_of([1, 1], 1)
    del trace[Thread("shard", 1)]
    with pytest.raises(TraceError, match=r"never happen.*'applied', 1"):
        replay(trace)


def test_first_bottleneck_is_that_of_the_smallest_limited_shape():
    limits = {1: "waiting", 2: "workers", 4: "a shard", 8: "waiting"}
    rows = [{"workers": n, "active": n, "shards": 2, "bottleneck": limits[n]} for n in limits]
    assert first_bottleneck(rows) == "a shard, at 4x2"
    assert first_bottleneck(rows[:2]) == "workers"
    assert first_bottleneck([rows[1] | {"active": 1}]) == "idle workers, at 2x2"
