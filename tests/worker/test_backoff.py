"""A worker's pauses while its shards keep failing."""

from unittest.mock import Mock

from trilith.worker.loop import WorkerLoop


def test_pause_doubles_and_stays_at_its_limit_during_a_long_outage():
    loop = Mock(_attempts=0, _batches_at_failure=0)
    stream = Mock(batches=0)
    for _ in range(1_100):
        WorkerLoop._back_off(loop, stream, seen=0, suspects=[])

    pauses_s = [call.args[1] for call in loop._wait_for_instructions.call_args_list]
    assert pauses_s[:3] == [0.02, 0.04, 0.08]
    assert set(pauses_s[6:]) == {1.0}
