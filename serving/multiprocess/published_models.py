"""The models that a replica's main process publishes to its serving processes, with their newest weights."""

from __future__ import annotations

import itertools
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Protocol

import cloudpickle

from trilith.base.job_code.pinning import pinned_code
from trilith.base.process_channel import SharedPayload
from trilith.ps.deletions import NO_DELETIONS
from trilith.serving.multiprocess.process_messages import OWN_MODEL, AddModel, Routing
from trilith.serving.multiprocess.state_sender import ServedState
from trilith.serving.replica.row_store import shared_store_factories
from trilith.serving.server.traffic_split import TrafficSplit

if TYPE_CHECKING:
    import threading
    from collections.abc import Iterable

    from trilith.ps.deletions import Deletions
    from trilith.serving.config import RecommendSettings
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.replica.replica import Replica
    from trilith.serving.replica.shard_set import ShardSet


class Publish(Protocol):
    """Has a change sent to the serving processes. With `polls`, they also follow their orders again."""

    def __call__(self, *, polls: bool = False) -> None: ...


@dataclass(frozen=True, slots=True, eq=False)
class PublishedModel:
    """A model besides the job's own. `message` is its serialized AddModel."""

    key: int
    name: str
    replica: Replica
    message: SharedPayload


class PublishedModels:
    """Collects the state that the serving processes need, and calls `publish` after each change. Thread-safe.

    lock: Guards the state, and is held during `publish`. A replica takes it while it holds its own lock.
    """

    def __init__(self, own: Predictor, lock: threading.Condition, publish: Publish) -> None:
        self._own = own
        self._lock = lock
        self._publish = publish
        self._keys = itertools.count(OWN_MODEL + 1)
        self._models: dict[int, PublishedModel] = {}
        self._weights: dict[int, ShardSet] = {}
        self._routing = Routing((), TrafficSplit(own.name))
        self._deletions = NO_DELETIONS
        # The models that get requests besides the job's own.
        self.routed: tuple[PublishedModel, ...] = ()

    def start(self) -> None:
        """Start to follow the job's own weights and the withdrawals."""
        self._own.withdrawals.on_change = self._on_withdrawals
        self._own.replica.set_change_listener(partial(self._on_weights, OWN_MODEL))

    def add(self, predictor: Predictor, recommend: RecommendSettings | None) -> PublishedModel:
        """Publish another model, which gets no requests before route(). Raises as pickle does."""
        replica = predictor.replica
        has_own_weights = replica is not self._own.replica
        message = AddModel(
            key=next(self._keys),
            name=predictor.name,
            model=replica.model,
            features=predictor.spec,
            # The plan of a base model holds local functions, which the standard pickle rejects.
            make_model=cloudpickle.dumps(predictor.make_model),
            code=pinned_code(),
            tables=shared_store_factories(replica.store_factories) if has_own_weights else None,
            recommend=recommend,
        )
        model = PublishedModel(message.key, predictor.name, replica, SharedPayload(message))

        with self._lock:
            self._models[model.key] = model
            self._publish()
        if has_own_weights:
            replica.set_change_listener(partial(self._on_weights, model.key))
        return model

    def route(self, others: Iterable[PublishedModel], split: TrafficSplit) -> Replica:
        """Set the models that get requests, and return the replica of the live one."""
        with self._lock:
            self.routed = tuple(others)
            self._routing = Routing(tuple(model.key for model in self.routed), split)
            self._publish()
            replicas = {model.name: model.replica for model in self.routed}
        return replicas.get(split.live, self._own.replica)

    def remove(self, model: PublishedModel) -> None:
        with self._lock:
            del self._models[model.key]
            self._weights.pop(model.key, None)
            self._publish()

    def state(self) -> ServedState:
        with self._lock:
            return ServedState(
                withdrawals=self._own.withdrawals.current,
                deletions=self._newest_deletions(),
                routing=self._routing,
                models={key: model.message for key, model in self._models.items()},
                weights=dict(self._weights),
            )

    def _newest_deletions(self) -> Deletions:
        """Return the newest list that any model has applied. Each serving process applies it to all models."""
        replicas = [self._own.replica, *(model.replica for model in self._models.values())]
        for replica in replicas:
            applied = NO_DELETIONS if replica.deleted is None else replica.deleted.deletions
            if applied.version > self._deletions.version:
                self._deletions = applied
        return self._deletions

    def _on_withdrawals(self) -> None:
        with self._lock:
            self._publish()

    def _on_weights(self, key: int, shards: ShardSet) -> None:
        with self._lock:
            is_removed = key != OWN_MODEL and key not in self._models
            if not is_removed:
                # A process becomes ready by following its orders after the first version.
                is_first = key not in self._weights
                self._weights[key] = shards
                self._publish(polls=is_first)
