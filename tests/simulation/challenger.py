"""Another job, whose model the simulated job can serve and promote."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.simulation.store import MemoryStore
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.inventory import manifest_file_names
from trilith.ps.store.lifecycle.retention import prune
from trilith.ps.store.names import manifest_name
from trilith.ps.store.records.serving_record import ModelSource
from trilith.ps.store.settings import KeepSection
from trilith.serving.server.served_models import FollowedModel

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster
    from trilith.ps.store.manifest import Manifest

NAME = "other"
SOURCE = ModelSource(NAME, "")


class Challenger:
    """Instead of training, it copies each checkpoint of the simulated job, and prunes its own store.

    It therefore reshards and rolls back with the job, and the checker knows the counts of its checkpoints.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.store = MemoryStore(cluster.scheduler)
        self._cluster = cluster

    def model(self, _: ModelSource) -> FollowedModel:
        plan = self._cluster.plan
        return FollowedModel(NAME, "url", plan.examples.features, plan.make_model, plan.shards)

    def commit(self, manifest: Manifest) -> None:
        """Copy a checkpoint. Call this within Scheduler.atomic()."""
        cluster = self._cluster
        for name in (*manifest_file_names(manifest), manifest_name(manifest.at)):
            self.store.create(name, cluster.store.read(name))
        keep = KeepSection.only(cluster.setup.keep_checkpoints)
        if len(self.store.list("commits")) > 2 * keep.checkpoints:
            prune(CheckpointCatalog(self.store), keep, now_us=cluster.scheduler.now_us())
