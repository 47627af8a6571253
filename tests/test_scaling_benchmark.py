"""The replay of benchmarks.scaling gives the known answers for small traces, and its hooks fit the product."""

import inspect
import math
from unittest import mock

import pytest

from benchmarks.scaling import hooks, protocol_hooks, timers
from benchmarks.scaling.background import Background, Sample
from benchmarks.scaling.projection import project
from benchmarks.scaling.recorder import Recorder, Recording
from benchmarks.scaling.replay import (
    COLLECTOR,
    READER,
    TRAINER,
    Network,
    Step,
    Thread,
    Timer,
    TraceError,
    replay,
)
from benchmarks.scaling.report import first_bottleneck
from benchmarks.scaling.steady_state import with_even_reading

MS = 0.001
BATCH = 100
FREE_NETWORK = Network(math.inf, 0.0)


def recording_of(train_ms, shard_ms, read_ms=0.001, *, batches=8, shards=1, poll_s=None):
    """Each worker trains on a batch for its time in `train_ms`, and then waits until shard 0 has applied it.

    A push has 1,000 bytes, and its response 200. Any further shards get no requests, and work for 1 ms per batch.
    """
    trace, frame_bytes = {}, {}
    for number, ms in enumerate(train_ms):
        worker = f"worker {number}"
        reader = trace[Thread(worker, READER)] = []
        trainer = trace[Thread(worker, TRAINER)] = []
        for batch in range(batches):
            read, taken, pushed, applied = (
                (event, worker, batch) for event in ("read", "taken", "pushed", "applied")
            )
            frame_bytes |= {pushed: 1_000, applied: 200}
            reader.append(Step(read_ms * MS, (), (read,), BATCH))
            trainer.append(Step(0, (read,), (taken,)))
            trainer.append(Step(ms * MS, (), (pushed,)))
            trainer.append(Step(0, (applied,), examples=BATCH, poll_s=poll_s))
            trace[Thread("shard 0", pushed)] = [Step(shard_ms * MS, (pushed,), (applied,))]
            for shard in range(1, shards):
                trace[Thread(f"shard {shard}", pushed)] = [Step(MS, (taken,))]
    return Recording(trace, frame_bytes, [], {}, {}, 0.0)


def batch_ms(recording, network=FREE_NETWORK):
    """Return the projected time between two batches of the job."""
    return BATCH / project(recording, network).examples_per_s / MS


@pytest.mark.parametrize(
    ("recording", "ms", "bottleneck"),
    [
        (recording_of([20, 20, 20], 1), 21 / 3, "workers"),
        (recording_of([2, 2, 2], 1, read_ms=20), 22 / 3, "reading"),
        (recording_of([2, 2, 2], 10), 10, "a shard"),
        (recording_of([5], 5), 10, "waiting"),
    ],
)
def test_workers_run_in_parallel_and_queue_at_a_shard(recording, ms, bottleneck):
    assert batch_ms(recording) == pytest.approx(ms, rel=0.01)
    assert project(recording, FREE_NETWORK).bottleneck == bottleneck


@pytest.mark.parametrize("workers", [1, 4])
def test_slow_start_and_slow_end_do_not_change_the_speed(workers):
    recording = recording_of([20] * workers, 1)
    for number in range(workers):
        steps = recording.trace[Thread(f"worker {number}", TRAINER)]
        for at, ms in ((1, 100 * number + 100), (4, 30), (-2, 200)):
            steps[at] = steps[at]._replace(cpu_s=ms * MS)
    assert batch_ms(recording) == pytest.approx(21 / workers, rel=0.01)


def test_pipelined_worker_has_the_speed_and_the_cost_of_its_full_batches():
    recording = recording_of([20], 0.001)
    recording.trace[Thread("worker 0", COLLECTOR)] = []
    steps = recording.trace[Thread("worker 0", TRAINER)]
    # Each batch ends after the next one is computed, and the last one is small.
    outcomes = steps[2::3]
    steps[2::3] = [Step(0), *outcomes[:-1]]
    steps[-2] = steps[-2]._replace(cpu_s=2 * MS)
    steps.append(outcomes[-1]._replace(examples=BATCH // 10))

    assert batch_ms(recording) == pytest.approx(20, rel=0.01)
    assert project(recording, FREE_NETWORK).workers_us == pytest.approx(20_000 / BATCH, rel=0.02)


def test_reading_counts_although_the_reader_has_finished_before_the_second_batch():
    assert batch_ms(recording_of([20], 0.001, read_ms=2)) == pytest.approx(22, rel=0.01)


def test_run_without_a_steady_state_is_an_error():
    with pytest.raises(TraceError, match="too few batches"):
        project(recording_of([1], 1, batches=3), FREE_NETWORK)


def test_untraced_threads_are_charged_to_each_step():
    recording = recording_of([2, 2, 2], 10)._replace(background_s={"shard 0": 5 * MS})
    assert batch_ms(recording) == pytest.approx(15)


@pytest.mark.parametrize("interval_s", [0.5, 30])
def test_timer_takes_its_share_of_the_projected_time(interval_s):
    timer = Timer("worker 0", interval_s / 10, interval_s)
    recording = recording_of([90], 0.001, batches=100)._replace(timers=[timer])
    assert batch_ms(recording) == pytest.approx(100, rel=0.01)


@pytest.mark.parametrize(
    ("train_ms", "shard_ms", "repeats"), [(1, 20, 0), (1, 120, 2), (3_500, 20, 3)]
)
def test_long_waits_and_long_silences_cost_further_reports(train_ms, shard_ms, repeats):
    recording = recording_of([train_ms], shard_ms, batches=100, poll_s=50 * MS)
    recording = recording._replace(report_s={"worker 0": 0.0, "shard 0": 2 * MS})
    charged_ms = project(recording, FREE_NETWORK).shards_us * BATCH / 1_000
    assert charged_ms == pytest.approx(shard_ms + 2 * repeats, abs=0.3)


def test_frame_takes_the_latency_and_its_time_on_the_link():
    network = Network(bytes_per_s=100 / MS, latency_s=3 * MS)
    assert batch_ms(recording_of([20], 1), network) == pytest.approx(20 + 13 + 1 + 5, rel=0.01)


def test_frames_queue_at_the_link_of_their_receiver():
    projection = project(recording_of([2, 2, 2], 1, batches=100), Network(100 / MS, 0.0))
    assert projection.examples_per_s == pytest.approx(BATCH / (10 * MS))
    assert projection.bottleneck == "the network"
    assert projection.busiest_link == "to shard 0"
    assert projection.busiest_link_gbit_s == pytest.approx(8e-9 * 100 / MS, rel=0.02)
    assert projection.bytes_per_example == pytest.approx(1_200 / BATCH, rel=0.02)
    assert projection.frames == pytest.approx(1, rel=0.02)


def test_frames_queue_at_the_link_of_their_sender():
    trace = {Thread("worker", TRAINER): [Step(0, signals=(0, 1, 2))]}
    trace |= {Thread(f"shard {frame}", 0): [Step(0, (frame,))] for frame in range(3)}
    schedule = replay(trace, network=Network(1.0, 0.5), frame_bytes=dict.fromkeys(range(3), 10))
    assert schedule.elapsed_s == 30.5


def test_busiest_shard_is_compared_with_the_median():
    projection = project(recording_of([20], 3, batches=100, shards=3), FREE_NETWORK)
    assert projection.shard_skew == pytest.approx(3, rel=0.02)


@pytest.mark.parametrize(("other_ms", "ms"), [(8, 3.5 + 10), (30, 2 + 30)])
def test_second_thread_shares_the_core_and_runs_while_the_trainer_waits(other_ms, ms):
    trace = recording_of([2], 10, read_ms=0, batches=1).trace
    trace[Thread("worker 0", COLLECTOR)] = [Step(other_ms * MS)]
    assert replay(trace).elapsed_s == pytest.approx(ms * MS)


def test_timeout_overlaps_with_other_work():
    trace = {
        Thread("worker", TRAINER): [Step(1 * MS, sleep_s=20 * MS)],
        Thread("worker", READER): [Step(5 * MS)],
    }
    assert replay(trace).elapsed_s == pytest.approx(21 * MS)


def test_reading_ahead_and_skipping_are_charged_to_all_batches():
    reader = Thread("worker", READER)
    steps = with_even_reading({reader: [Step(6, examples=1), Step(0, examples=3), Step(2)]})[reader]
    assert [step.cpu_s for step in steps] == [2, 6, 0]


def test_background_omits_traced_threads_and_idle_polls():
    background = Background()
    background.traced_s = {1: 0.0, 2: 0.0}
    # Thread 2 starts between the samples, and thread 3 is untraced.
    first = Sample(process_s=30, threads_s={1: 20, 3: 10}, wall_s=0, steps=5)
    last = Sample(process_s=60, threads_s={1: 30, 2: 8, 3: 22}, wall_s=100, steps=10)
    assert background.cpu_per_step_s(first, last, idle_share=0.02) == pytest.approx((12 - 2) / 5)


def test_each_hook_matches_the_arguments_of_its_function(monkeypatch):
    def check_instead_of_wrapping(owner, name=None):
        def check(hook):
            signature = inspect.signature(getattr(owner, name or hook.__name__))
            spec = inspect.getfullargspec(hook)
            bind = signature.bind_partial if spec.varargs else signature.bind
            bind(*spec.args[1:], **dict.fromkeys(spec.kwonlyargs))

        return check

    for module in (hooks, protocol_hooks, timers):
        monkeypatch.setattr(module, "wraps", check_instead_of_wrapping)
    for module in (hooks, protocol_hooks):
        monkeypatch.setattr(module, "set_constant", getattr)
    recorder = mock.create_autospec(Recorder, instance=True, slowdown=None)
    hooks.hook_worker(recorder)
    hooks.hook_shard(recorder)
    hooks.grow_batches(0)


def test_missing_event_is_an_error():
    trace = recording_of([1, 1], 1).trace
    del trace[Thread("shard 0", ("pushed", "worker 1", 3))]
    with pytest.raises(TraceError, match=r"never happen.*'applied', 'worker 1', 3"):
        replay(trace)


def test_first_bottleneck_is_that_of_the_smallest_limited_shape():
    limits = {1: "waiting", 2: "workers", 4: "a shard", 8: "waiting"}
    rows = [{"workers": n, "active": n, "shards": 2, "bottleneck": limits[n]} for n in limits]
    assert first_bottleneck(rows) == "a shard, at 4x2"
    assert first_bottleneck(rows[:2]) == "workers"
    assert first_bottleneck([rows[1] | {"active": 1}]) == "idle workers, at 2x2"
