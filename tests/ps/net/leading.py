"""A real shard server that leads, and clients of its FrameService that need no socket."""

from tests.ps.net.frames import received
from tests.ps.shards import SPEC
from trilith.base.errors import PsError
from trilith.ps.exchange.frames import write_frame
from trilith.ps.exchange.messages import open_response
from trilith.ps.net.messages import TargetShard
from trilith.ps.server.shard_server import ShardServer
from trilith.ps.shard.alignment import Membership, Report

TERM = 1
GENERATION = 1


def start_leader(clock, spec=SPEC, shards=1):
    server = ShardServer(
        "leader", open_store=None, connect=None, clock=clock, prepare=lambda _: None
    )
    server.restore(TERM, spec, shards, None)
    server.lead(TERM, GENERATION, epoch=0)
    return server


def report_of(partition, tick, *, workers=2, is_first=True):
    """Return the request for a window of a worker that reads one partition."""
    membership = Membership((partition,), workers, 0, None, drift_ticks=0, timeout_s=3_600.0)
    return Report(
        (0, partition), "waiting", (tick,), tick, membership=membership if is_first else None
    )


class Client:
    """The sender of a FrameService. `responses` has the messages or the error of each frame that got a response."""

    def __init__(self, service):
        self.target = TargetShard(0, 1, GENERATION)
        self.responses = []
        self._service = service

    def send(self, *messages):
        return self.send_bytes(received(write_frame(messages)))

    def send_bytes(self, frame):
        self._service.serve(self, memoryview(bytearray(frame)))
        return self

    def respond(self, frame):
        try:
            self.responses.append(open_response(received(frame)).messages())
        except PsError as error:
            self.responses.append(error)
