"""The models of a serving process, which mirror those that its parent has loaded into shared memory.

The process's main thread calls all methods, except outcomes(). Each added model warms up in its own thread, which
then sets the model's `handlers` or `fault`.
"""

from __future__ import annotations

import logging
import os
import pickle
import threading
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.job_code.pinning import pin_code
from trilith.model.pipeline import Pipeline
from trilith.ps.deletions import NO_DELETIONS
from trilith.serving.background_task import BackgroundTask
from trilith.serving.multiprocess.process_messages import OWN_MODEL
from trilith.serving.multiprocess.shared_model import AttachedRows
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.replica import Replica

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.model.features import FeatureSpec
    from trilith.model.stages.stage import OffsetStage
    from trilith.ps.deletions import Deletions
    from trilith.serving.multiprocess.process_messages import (
        AddModel,
        Routing,
        ServedSet,
        SharedSegments,
    )
    from trilith.serving.replica.shard_set import ShardSet
    from trilith.serving.server.handlers import ModelHandlers
    from trilith.serving.server.server import PredictServer

logger = logging.getLogger(__name__)


class _MirroredReplica:
    """A replica that reads the rows of one of the parent's replicas."""

    def __init__(self, replica: Replica, features: FeatureSpec) -> None:
        self.replica = replica
        self.features = features
        # The descriptors of the memory segments that have arrived for the next model version, by segment.
        self.files: dict[int, int] = {}
        self._rows = AttachedRows()
        # The stages that need a frozen base model, which each process loads for itself.
        self._offsets: Sequence[OffsetStage] = ()
        self._base_task = BackgroundTask("base model")

    def load_bases(self, offsets: Sequence[OffsetStage]) -> None:
        """Load the base models of the served version, and from now on those of each version before it is served."""
        for stage in offsets:
            stage.preload(self.replica.read({}).dense)
        self._offsets = offsets

    def switch(self, served: ServedSet) -> None:
        shards = self._rows.shard_set(list(served.shards), self.files)
        self.close_files()  # the segments stay mapped without them
        if self._offsets:
            self._base_task.submit(partial(self._switch_with_bases, shards))
        else:
            self.replica.switch(shards)

    def close_files(self) -> None:
        while self.files:
            _, descriptor = self.files.popitem()
            os.close(descriptor)

    def _switch_with_bases(self, shards: ShardSet) -> None:
        for shard in shards.loaded_shards():
            for stage in self._offsets:
                stage.preload(shard.dense)
        self.replica.switch(shards)


class _AddedModel:
    """The outcome of a model's warm-up, which is unknown while both fields are None."""

    def __init__(self) -> None:
        self.handlers: ModelHandlers | None = None
        self.fault: str | None = None


class ChildModels:
    """Applies the parent's messages about models to a server. `on_change` is called after each warm-up."""

    def __init__(
        self, own: Predictor, server: PredictServer, on_change: Callable[[], None]
    ) -> None:
        self._own = own
        self._server = server
        self._on_change = on_change
        self._replicas = {OWN_MODEL: _MirroredReplica(own.replica, own.spec)}
        self._added: dict[int, _AddedModel] = {}
        self._deletions = NO_DELETIONS
        # A routing that waits for the warm-up of a model.
        self._pending_routing: Routing | None = None

    def add(self, message: AddModel) -> None:
        """Add a model, which warms up in the background once it has weights."""
        pin_code(message.code)
        model = self._added[message.key] = _AddedModel()
        if message.tables is None:
            self._start_warm_up(model, message, None)
            return

        replica = Replica(message.model, message.tables, SystemClock())
        replica.forget(message.features, self._deletions)
        mirror = self._replicas[message.key] = _MirroredReplica(replica, message.features)
        replica.when_ready(partial(self._start_warm_up, model, message, mirror))

    def remove(self, key: int) -> None:
        """Free a model. Its memory is unmapped once no request reads it."""
        handlers = self._added.pop(key).handlers
        if handlers is not None:
            self._server.release(handlers)
        if (mirror := self._replicas.pop(key, None)) is not None:
            mirror.close_files()

    def receive_segments(self, segments: SharedSegments, files: Sequence[int]) -> None:
        self._replicas[segments.key].files.update(zip(segments.numbers, files, strict=True))

    def switch(self, served: ServedSet) -> None:
        self._replicas[served.key].switch(served)

    def forget(self, deletions: Deletions) -> None:
        self._deletions = deletions
        for mirror in self._replicas.values():
            mirror.replica.forget(mirror.features, deletions)

    def set_routing(self, routing: Routing) -> None:
        self._pending_routing = routing
        self.apply_routing()

    def apply_routing(self) -> bool:
        """Apply the latest routing if all of its models have warmed up. Return whether it is in effect."""
        routing = self._pending_routing
        if routing is None:
            return True

        prepared, _ = self.outcomes()
        if not prepared.keys() >= set(routing.keys):
            return False
        self._server.serve([prepared[key] for key in routing.keys], routing.split)
        self._pending_routing = None
        return True

    def outcomes(self) -> tuple[dict[int, ModelHandlers], dict[int, str]]:
        """Return the handlers of the added models that have warmed up, and the errors of those that failed."""
        added = self._added.copy().items()
        prepared = {key: model.handlers for key, model in added if model.handlers is not None}
        faults = {key: model.fault for key, model in added if model.fault is not None}
        return prepared, faults

    def _start_warm_up(
        self, model: _AddedModel, message: AddModel, mirror: _MirroredReplica | None
    ) -> None:
        arguments = model, message, mirror
        threading.Thread(target=self._warm_up, args=arguments, name="warm-up", daemon=True).start()

    def _warm_up(
        self, model: _AddedModel, message: AddModel, mirror: _MirroredReplica | None
    ) -> None:
        try:
            model.handlers = self._server.prepare(
                self._build_predictor(message, mirror), message.recommend
            )
        except Exception as error:
            logger.exception("a serving process cannot warm up model %s", message.name)
            model.fault = str(error) or type(error).__name__

        is_removed = message.key not in self._added
        if is_removed and model.handlers is not None:
            self._server.release(model.handlers)
        self._on_change()

    def _build_predictor(self, message: AddModel, mirror: _MirroredReplica | None) -> Predictor:
        """Return the predictor of an added model. Without a `mirror`, it reads the job's own weights."""
        make_model = pickle.loads(message.make_model)  # noqa: S301  # from the parent process
        replica = self._own.replica
        if mirror is not None:
            replica = mirror.replica
            mirror.load_bases(Pipeline.from_model(make_model()).offsets)

        predictor = Predictor(
            message.features, make_model, replica, SystemClock(), name=message.name
        )
        predictor.withdrawals = self._own.withdrawals
        return predictor
