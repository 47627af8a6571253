"""Layers that count the examples of their updates, and the invariants of layers that sync at their own pace."""

from __future__ import annotations

from collections import defaultdict
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np
import pytest

from trilith.model.batch import Gradients
from trilith.model.models.counting import Counting
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import Sgd
from trilith.ps.shard import layer_sync

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from tests.simulation.invariants import Checker
    from tests.simulation.scheduler import Scheduler
    from tests.simulation.settings import Setup
    from trilith.base.arrays import F32
    from trilith.ps.shard.shard import Shard
    from trilith.ps.store.manifest import Manifest, Skips
    from trilith.serving.replica.replica import Replica

MATCH_OFFSETS = "a shard's layers match its offsets"
SAVED_TOGETHER = "a checkpoint has layers of one version"
NO_MIX = "a replica serves layers of one version"

# There are enough layers for every shard to own some. A frozen one is missing from most updates.
_TRAINED = tuple(f"layer.{number}" for number in range(8))
LAYERS = tuple(
    DenseSpec(name, (1,), Sgd(learning_rate=1.0), weight_decay=0.0)
    for name in (*_TRAINED, "frozen")
)


@contextmanager
def counted_as_large(setup: Setup) -> Iterator[None]:
    """Make the product treat these few weights as large layers, if the setup has such layers."""
    with pytest.MonkeyPatch.context() as patch:
        if setup.has_large_layers:
            patch.setattr(layer_sync, "_LEAST_PACED_BYTES", 1)
        yield


class CountingWithLayers(Counting):
    def backward(self, dlogits: F32) -> Gradients:
        gradient = np.full(1, -len(dlogits), np.float32)
        return Gradients(super().backward(dlogits).rows, dict.fromkeys(_TRAINED, gradient))


def layer_counts(dense: Mapping[str, F32]) -> set[tuple[str, int]]:
    """Return the number of examples in each trained layer."""
    return {(name, int(dense[name][0])) for name in _TRAINED if name in dense}


class LayerChecker:
    """Compares the layers of shards with their offsets, and those of replicas with the sealed versions.

    lagging: how often a replica served embeddings that were newer than its layers.
    publications, replays: how often a shard got a worker's layers, and how often it trained only its own.
    are_unpublished: whether the shard that got the last push lacks its worker's newest layers.
    """

    def __init__(self, scheduler: Scheduler, checker: Checker) -> None:
        self.lagging = 0
        self.publications = 0
        self.replays = 0
        self.are_unpublished = False
        self._scheduler = scheduler
        self._checker = checker
        self._versions: dict[object, set[tuple[str, int]]] = defaultdict(set)
        self._first_sealed_us: dict[frozenset[tuple[str, int]], int] = {}

    def on_checkpoint(self, manifest: Manifest, shards: Sequence[Shard]) -> None:
        saved: set[tuple[str, int]] = set()
        for shard in shards:
            saved |= layer_counts(shard.pull_dense())
            self._check_offsets(shard, [manifest.skips], f"checkpoint {manifest.at}")
        if not self._is_one_version(saved):
            self._scheduler.fail(SAVED_TOGETHER, f"checkpoint {manifest.at} has {sorted(saved)}")

    def on_push(self, shard: Shard, *_: object) -> None:
        self.are_unpublished = bool(shard.layer_lag())

    def on_publication(self, *_: object) -> None:
        self.publications += 1

    def on_replay(self, *_: object) -> None:
        self.replays += 1

    def on_seal(self, shard: Shard, sealed_us: int, *_: object) -> None:
        if shard.layer_lag():
            return  # these layers are not those of this version
        counts = layer_counts(shard.pull_dense())
        first_us = self._first_sealed_us.setdefault(frozenset(counts), sealed_us)
        self._versions[sealed_us] |= counts
        # A replay skips deleted users, so shards at the same offsets can have different counts.
        self._versions[frozenset(shard.positions().items())] |= counts
        # Unchanged layers also belong to the versions that their shard has missed.
        for key, sealed in self._versions.items():
            if (
                isinstance(key, int)
                and key > first_us
                and dict(sealed).keys().isdisjoint(dict(counts))
            ):
                sealed.update(counts)

    def on_standby_update(self, shard: Shard, *_: object) -> None:
        """A standby can be promoted at any time."""
        self._check_offsets(shard, self._checker.skips, "a standby")

    def on_publish(self, replica: Replica, *_: object) -> None:
        if not replica.ready or replica._layers is None:
            return
        self.lagging += replica.layers_age_s() > replica.staleness_s()
        served = layer_counts(replica.read({}).dense)
        if not self._is_one_version(served):
            self._scheduler.fail(NO_MIX, f"no version has the layers {sorted(served)}")

    def _is_one_version(self, counts: set[tuple[str, int]]) -> bool:
        is_uniform = len({count for _, count in counts}) <= 1
        return is_uniform or any(counts <= sealed for sealed in self._versions.values())

    def _check_offsets(self, shard: Shard, skips: Iterable[Skips], where: str) -> None:
        positions = shard.positions()
        for count in {count for _, count in layer_counts(shard.pull_dense())}:
            if not any(count in self._checker.true_example_counts(positions, own) for own in skips):
                self._scheduler.fail(MATCH_OFFSETS, f"{where} has {count} examples at {positions}")
