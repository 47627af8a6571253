"""No mutated frame crashes a shard, and none that the shard rejects changes it.

A *damaged* frame has a wrong checksum or size. A *forged* frame has a valid checksum, and so may be a valid request.
"""

import logging
import random
import socket
from contextlib import closing

import pytest

from tests.faults.fuzzed_frames import LOOP_FENCE, SPEC, ValidFrames
from tests.faults.mutations import damage_frame, mutate_frame
from tests.more import extra_cases
from tests.ps.net.frames import received
from tests.ps.net.leading import TERM, Client, start_leader
from tests.ps.net.served import TOKEN, exchange, remote, ticketed_connection
from tests.seeds import seed_of
from trilith.base.clock import ManualClock, SystemClock
from trilith.base.errors import CorruptMessageError, PsError, ShardFaultError
from trilith.ps.exchange.frames import PRELUDE, write_frame
from trilith.ps.exchange.messages import open_response
from trilith.ps.loop import LOOP
from trilith.ps.net.access import DataAccess
from trilith.ps.net.channel import Channel
from trilith.ps.net.data_server import ShardDataServer
from trilith.ps.net.frame_service import FrameService

FRAMES_PER_RUN = 250
CONNECTIONS_PER_RUN = 50


class FuzzedShard:
    """A trained leader, the sources of one run's frames, and the number of pushes and steps that it has applied."""

    def __init__(self, run):
        seed = seed_of(run)
        print(f"seed {seed}")
        self.rng = random.Random(seed)  # noqa: S311
        self.frames = ValidFrames(seed)
        self._clock = ManualClock()
        self.leader = start_leader(self._clock, SPEC)
        self.leader.push(self.frames.first_push())
        self.leader.fence_loop(TERM, LOOP_FENCE)

        self.accepted_pushes = 0
        self.leader.push = self._counted(self.leader.push)
        self.leader.loop_step = self._counted(self.leader.loop_step)
        self._service = FrameService(self.leader, self._clock)

    def _counted(self, apply):
        def apply_and_count(*arguments):
            receipt = apply(*arguments)
            self.accepted_pushes += receipt.applied
            return receipt

        return apply_and_count

    @property
    def loop_step(self):
        return self.leader.positions().get(LOOP, 0)

    def next_messages(self):
        return self.frames.next_messages(self.loop_step)

    def valid_frame(self):
        return bytes(received(write_frame(self.next_messages())))

    def respond_to(self, frame):
        """Return the messages or the error of the frame's only response, even if the frame is parked first."""
        client = Client(self._service).send_bytes(frame)
        self._clock.advance_s(1)
        assert self._service.end_overdue_waits() is None
        [response] = client.responses
        return response

    def seal(self, epoch):
        """Publish a model version, and check that the shard can be saved. Raises NonFiniteWeightsError."""
        self.leader.seal(TERM, epoch, sealed_us=0)
        self.leader.export()


def test_the_frames_are_valid_before_they_are_mutated():
    shard = FuzzedShard(0)
    for _ in range(FRAMES_PER_RUN):
        assert not isinstance(shard.respond_to(shard.valid_frame()), PsError)
    assert shard.accepted_pushes > FRAMES_PER_RUN / 2
    assert shard.loop_step > FRAMES_PER_RUN / 10
    assert all(table.rows for table in shard.leader.tables())
    shard.seal(1)


@pytest.mark.parametrize("run", [0, 1, *extra_cases(range(2, 40))])
def test_a_damaged_frame_is_rejected_and_changes_nothing(run, record_property):
    shard = FuzzedShard(run)
    digest = shard.leader.digest()
    for _ in range(FRAMES_PER_RUN):
        frame = damage_frame(shard.valid_frame(), shard.rng)
        assert isinstance(shard.respond_to(frame), CorruptMessageError)
    assert shard.leader.digest() == digest
    record_property("damaged_frames", FRAMES_PER_RUN)


def is_rejected(channel, frame):
    """Send a damaged frame. Return True if it gets an error, and False if its connection is closed."""
    is_incomplete = len(frame) < PRELUDE.size or len(frame) < PRELUDE.unpack_from(frame)[0]
    try:
        if is_incomplete:
            # The shard waits for the rest, until this end stops sending. The test's frames fit into a socket's buffer.
            assert channel.send([frame])
            socket.socket.shutdown(channel._socket, socket.SHUT_WR)
        response = exchange(channel, b"" if is_incomplete else frame)
    except OSError:
        return False
    with pytest.raises(CorruptMessageError):
        open_response(response)
    return True


@pytest.mark.system
@pytest.mark.parametrize("encrypt", [False, True], ids=["plain", "tls"])
@pytest.mark.parametrize("run", [0, *extra_cases(range(1, 20))])
def test_a_damaged_frame_on_a_socket_gets_an_error_or_loses_its_connection(
    run, encrypt, record_property, caplog
):
    shard = FuzzedShard(run)
    digest = shard.leader.digest()
    tls = DataAccess.generate(SystemClock(), encrypt=encrypt).tls
    rejected = 0
    with (
        ShardDataServer(shard.leader, token=TOKEN, tls=tls) as server,
        closing(remote(server, tls=tls)) as bystander,
    ):
        for _ in range(CONNECTIONS_PER_RUN):
            frame = damage_frame(shard.valid_frame(), shard.rng)
            with (
                ticketed_connection(server.address, tls) as connected,
                closing(Channel(connected, TOKEN.encode(), tls, "127.0.0.1")) as channel,
            ):
                rejected += is_rejected(channel, frame)
            assert bystander.begin_pull({}, dense=True).result().versions == (1,)

    assert shard.leader.digest() == digest
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert rejected
    record_property("damaged_frames_rejected_on_sockets", rejected)
    record_property("damaged_frames_that_closed_sockets", CONNECTIONS_PER_RUN - rejected)


@pytest.mark.parametrize("run", [*range(4), *extra_cases(range(4, 200))])
def test_a_forged_frame_causes_no_fault_and_a_rejected_push_changes_nothing(run, record_property):
    shard = FuzzedShard(run)
    digest = shard.leader.digest()
    rejected = 0
    for number in range(FRAMES_PER_RUN):
        accepted_before = shard.accepted_pushes
        response = shard.respond_to(mutate_frame(shard.next_messages(), shard.rng))
        assert not isinstance(response, ShardFaultError), f"frame {number}: {response}"
        rejected += isinstance(response, PsError)

        # A frame's push stays applied even if the pull after it is rejected.
        if shard.accepted_pushes > accepted_before:
            shard.seal(epoch=number + 1)
            digest = shard.leader.digest()
        else:
            assert shard.leader.digest() == digest, f"frame {number}: {response}"

    assert rejected
    assert shard.accepted_pushes
    record_property("forged_frames_rejected", rejected)
    record_property("forged_frames_accepted", FRAMES_PER_RUN - rejected)
