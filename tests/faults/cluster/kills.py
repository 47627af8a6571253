"""Killing with -9, or having hang, one kind after the other, and how long it takes until nothing of it is felt."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Literal

from tests.faults.cluster.counting import REPLICAS, SHARDS, WORKERS
from tests.faults.cluster.machines import hang, kill, wake
from tests.faults.cluster.world import IN_FLIGHT

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import numpy as np

    from tests.faults.cluster.world import World
    from trilith.ps.server.port import ShardServerStatus

# shard: its leader. seats: its leader and its standby at once, so that only the store has it. both: a
# leader, and the coordinator that would have replaced it.
Kind = Literal["shard", "standby", "seats", "both", "worker", "replica", "coordinator", "node"]
KINDS: dict[int, tuple[Kind, ...]] = {
    0: ("shard", "both", "worker", "replica", "coordinator", "node"),
    1: ("shard", "seats", "both", "worker", "replica", "coordinator", "node"),
}
# What may hang.
HUNG: tuple[Kind, ...] = ("shard", "standby", "worker", "replica", "coordinator")
# What may be killed while one hangs: not the other replica, without which nobody answers.
BESIDE: dict[Kind, tuple[Kind, ...]] = {
    "shard": ("standby", "worker", "replica", "coordinator"),
    "standby": ("shard", "worker", "replica", "coordinator"),
    "worker": ("shard", "replica", "coordinator"),
    "replica": ("shard", "worker", "coordinator"),
    "coordinator": ("shard", "worker", "replica"),
}
# At most so long after all is well again, something is killed.
_LONGEST_PEACE_S = 1.5
# One that is stopped for less than five seconds is not replaced.
_SHORTEST_S, _LONGEST_S = 1.0, 20.0


@dataclass(frozen=True, slots=True)
class Blow:
    """What befalls one process of a kind. killed: it ends. hangs: it stands still until it is replaced. wakes: it goes on
    after a while, if it is still there. beside: what is killed at the same time.
    """

    kind: Kind
    how: Literal["killed", "hangs", "wakes"] = "killed"
    beside: Kind | None = None

    def __str__(self) -> str:
        name = self.kind if self.how == "killed" else f"{self.kind} that {self.how}"
        return name if self.beside is None else f"{name}, {self.beside} killed"


@dataclass
class Killer:
    """Draws what to kill, and when. recovered_s: seconds by kind, oldest_s: the age of the weights that users got meanwhile."""

    world: World
    rng: np.random.Generator
    recovered_s: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    oldest_s: dict[str, float] = field(default_factory=dict)
    _end: Callable[[int], None] = kill

    def inject_fault(self, blow: Blow) -> float:
        """Wait for a random instant at which all is well, have it happen, wait until it is made up for; how long that took."""
        rest_s = self.world.wait("all is well again", self.world.is_healthy)
        print(f"well after another {rest_s:.1f} s")
        beside = None if blow.beside is None else self._pid_of(self._random_member(blow.beside))
        self.world.pass_time(self.rng.uniform(0.0, _LONGEST_PEACE_S))

        def end(pid: int) -> None:
            (kill if blow.how == "killed" else hang)(pid)
            if beside is not None:
                kill(beside)

        self._end = end
        self.world.load.oldest_s = 0.0
        seconds = self._wake(blow.kind) if blow.how == "wakes" else self._inject(blow.kind)
        self.world.wait("all is well after it", self.world.is_healthy)
        self.recovered_s[str(blow)].append(seconds)
        self.oldest_s[str(blow)] = max(self.world.load.oldest_s, self.oldest_s.get(str(blow), 0.0))
        print(f"{blow}: {seconds:.2f} s; {self.world.load.responded} predictions")
        return seconds

    def _inject(self, kind: Kind) -> float:
        return {
            "shard": self._kill_leader,
            "standby": self._kill_standby,
            "seats": self._kill_instances,
            "both": self._kill_leader_and_coordinator,
            "worker": self._kill_worker,
            "replica": self._kill_replica,
            "coordinator": self._kill_coordinator,
            "node": self._lose_machine,
        }[kind]()

    def _wake(self, kind: Kind) -> float:
        """From when it goes on, until everything is learned from."""
        world, pid = self.world, self._pid_of(self._random_member(kind))
        seconds = _SHORTEST_S * (_LONGEST_S / _SHORTEST_S) ** self.rng.uniform()
        print(f"{kind} stands still for {seconds:.1f} s")
        self._end(pid)
        world.pass_time(seconds)
        wake(pid)
        responded = world.load.responded
        learned_s = world.wait_for_training()
        return learned_s + world.wait("serving goes on", lambda: world.load.responded > responded)

    def _random_member(self, kind: Kind) -> str:
        """The name of any member of a kind."""
        sight = self.world.sight
        if kind in ("shard", "standby"):
            shard = int(self.rng.integers(SHARDS))
            leader = self.world.seen(partial(sight.leader, shard))
            assert leader is not None
            others = [instance for instance in sight.instances(shard) if instance != leader[0]]
            return leader[0] if kind == "shard" else others[0]
        if kind == "worker":
            return f"worker-{self.rng.integers(WORKERS)}"
        if kind == "replica":
            return f"replica-{self.rng.integers(REPLICAS)}"
        return "coordinator"

    def _kill_leader(self) -> float:
        """Until its successor learns."""
        world, shard = self.world, int(self.rng.integers(SHARDS))
        leader = world.seen(partial(world.sight.leader, shard))
        assert leader is not None
        return self._kill_servers(shard, [leader[1]])

    def _kill_leader_and_coordinator(self) -> float:
        """Until its successor learns, whom only the next coordinator can choose."""
        world, shard = self.world, int(self.rng.integers(SHARDS))
        leader = world.seen(partial(world.sight.leader, shard))
        assert leader is not None
        self._kill_process("coordinator")
        return self._kill_servers(shard, [leader[1]])

    def _kill_instances(self) -> float:
        """Until what was restored from the store learns."""
        sight, shard = self.world.sight, int(self.rng.integers(SHARDS))

        def servers() -> list[ShardServerStatus]:
            found = [*sight.servers(shard).values()]
            return found if len(found) == len(sight.instances(shard)) else []

        return self._kill_servers(shard, self.world.seen(servers))

    def _kill_servers(self, shard: int, servers: Sequence[ShardServerStatus]) -> float:
        world, before = self.world, {server.process for server in servers}
        for server in servers:
            self._end(server.pid)
        began: dict[str, int] = {}

        def learns() -> bool:
            now = world.sight.successor(shard, before)
            if now is None:
                return False
            learned = sum(now.positions.values())
            return learned > began.setdefault(now.process, learned)

        return world.wait(f"shard {shard} learns again", learns)

    def _kill_standby(self) -> float:
        """Until there is another one."""
        world, name = self.world, self._random_member("standby")
        pid = self._pid_of(name)
        self._end(pid)

        def follows() -> bool:
            now = world.sight.servers(int(name[len("shard-") :].split(".")[0])).get(name)
            return now is not None and now.pid != pid and now.cursor is not None

        return world.wait(f"{name} follows again", follows)

    def _kill_worker(self) -> float:
        """Until what it owned is learned from."""
        world, worker = self.world, int(self.rng.integers(WORKERS))
        owned = [
            partition
            for partition, owner in world.seen(world.sight.owned).items()
            if owner == worker
        ]
        self._kill_process(f"worker-{worker}")
        return world.wait_for_training(owned)

    def _kill_replica(self) -> float:
        """Until it is ready again."""
        world, number = self.world, int(self.rng.integers(REPLICAS))
        name = f"replica-{number}"
        before = {name: world.seen(partial(world.sight.replica, name))}
        self._kill_process(name)
        return world.wait(f"{name} is ready", lambda: world.sight.are_ready(before))

    def _kill_coordinator(self) -> float:
        """Until it answers an operator; the others go on, which no error of the load contradicts."""
        world = self.world
        before = world.seen(world.status)
        assert before is not None
        began_s = world.clock.monotonic_s()
        self._kill_process("coordinator")
        learned, responded = world.seen(world.sight.positions), world.load.responded

        def answers() -> bool:
            now = world.status()
            if now is None or now.pid == before.pid:
                return False
            # Replicas answer all the while, and the next one knows.
            assert not any("no requests are served" in problem.text for problem in now.problems), (
                now.problems
            )
            return True

        world.wait("the coordinator answers", answers)
        seconds = world.clock.monotonic_s() - began_s

        def trains() -> bool:
            now = world.seen(world.sight.positions)
            return all(
                at[partition] > began[partition] + IN_FLIGHT
                for at, began in zip(now, learned, strict=True)
                for partition in began
            )

        # A new coordinator may answer before the next batch or prediction is due.
        world.wait("training goes on", trains)
        world.wait("serving goes on", lambda: world.load.responded > responded)
        return seconds

    def _lose_machine(self) -> float:
        """Until all shards learn and all replicas are ready, without it; then a new one comes."""
        world = self.world
        members = world.seen(world.sight.all_members)
        on = Counter(member.node for member in members.values())
        losable = [node for node in world.machines.ids() if on[node]]
        assert losable, "nothing runs but on the head"
        node = losable[int(self.rng.integers(len(losable)))]
        lost = sorted(member.name for member in members.values() if member.node == node)
        print(f"machine with {', '.join(lost)}")
        replicas = {
            name: world.seen(partial(world.sight.replica, name))
            for name in lost
            if name.startswith("replica")
        }
        leaders = [world.seen(partial(world.sight.leader, shard)) for shard in range(SHARDS)]
        dead = {leader[1].process for leader in leaders if leader is not None and leader[0] in lost}
        began_s = world.clock.monotonic_s()
        world.machines.kill_machine(node)

        def all_led() -> bool:
            now = [world.sight.leader(shard) for shard in range(SHARDS)]
            return all(leader is not None and leader[1].process not in dead for leader in now)

        def all_ready() -> bool:
            # Where much else runs, Ray takes another one for lost as well; on the last one there is no room for all.
            world.machines.replace_missing(but=1)
            return world.sight.are_ready(replicas)

        world.wait("all shards are led", all_led)
        world.wait_for_training()
        world.wait("all replicas are ready", all_ready)
        seconds = world.clock.monotonic_s() - began_s
        world.machines.replace_missing()
        return seconds

    def _kill_process(self, name: str) -> None:
        self._end(self._pid_of(name))

    def _pid_of(self, name: str) -> int:
        member = self.world.seen(lambda: self.world.sight.members([name]).get(name))
        assert member is not None
        return member.pid
