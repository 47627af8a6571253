"""A shard that gets real frames, but no socket or thread."""

from types import SimpleNamespace

from tests.ps.net.frames import decoded, received
from tests.ps.net.served import ConcurrentShard
from trilith.base.clock import ManualClock
from trilith.ps.exchange.frames import Kind
from trilith.ps.exchange.messages import open_response
from trilith.ps.exchange.rounds import LinkedShard
from trilith.ps.net.frame_service import FrameService
from trilith.ps.net.messages import TargetShard


class LoopbackShard(LinkedShard):
    """A client treats this handle as remote. `frames` lists those that it has sent, and `change` alters responses."""

    def __init__(self, shard, shards=1):
        self.shard = shard
        self.frames = []
        self.change = lambda response: response
        self._target = TargetShard(shard.spec.shard, shards)
        self._service = FrameService(ConcurrentShard(shard, shards), ManualClock())

    @property
    def request_kinds(self):
        """The kinds of requests in each frame that was sent."""
        frames = map(decoded, self.frames)
        return [[Kind(request.kind).name.lower() for request in frame] for frame in frames]

    def send_frame(self, frame):
        self.frames.append(frame)
        responses = []
        sender = SimpleNamespace(target=self._target, respond=responses.append)
        self._service.serve(sender, received(frame))
        [response] = responses
        return SimpleNamespace(result=lambda: open_response(self.change(received(response))))

    def fence(self, owners):
        self.shard.fence(owners)

    def positions(self):
        return self.shard.positions()

    def close(self):
        pass
