"""Check the demo's last checkpoint against its stream of examples."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.sources.log_source import LogSource
from trilith.ingest.stream.events import COUNTER, NOT, SHOWN, counting_mode_mask
from trilith.model.columns.numbers import parse_numbers
from trilith.model.fids import make_fid
from trilith.ps.optimizers import BASE_RATE, RunningMean
from trilith.ps.state.counters import total_counts
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.restore import restore_shards

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.plan import Plan
    from trilith.ps.shard.shard import Shard
    from trilith.ps.stream import Positions


@dataclass(frozen=True, slots=True)
class Audit:
    """The stream's contents up to a checkpoint, next to the counters in the checkpoint's shard.

    A push updates these counters together with the embeddings, so a lost or repeated push changes them.

    examples_applied: The model's count of labels, or None in a run so long that this count saturates.
    views_miscounted: The sum over all items of the difference between counted and logged views.
    users_seen, users_admitted: The distinct user IDs in the examples, and the embeddings created for them.
    """

    examples_logged: int
    examples_applied: int | None
    views_miscounted: int
    users_seen: int
    users_admitted: int


def audit_checkpoint(plan: Plan, examples: Path) -> Audit | None:
    """Compare the newest checkpoint with the log in the folder `examples`.

    Returns None if there is no checkpoint, or if an operator made the job skip records.
    """
    features = plan.examples.features
    if plan.store is None or features.statistics is None:
        return None
    location = open_location(plan.store.url)
    manifest = CheckpointCatalog(location).newest_intact()
    if manifest is None or manifest.skips:
        return None
    [shard] = restore_shards(location, manifest, plan.shards)
    named = {feature.name: feature for feature in features.fid_features}
    users, views = _count_ids(examples, manifest.positions)
    slot, rows = named["item"].slot, shard.table(features.statistics.table).export()
    of_items = rows.fids >> np.uint64(48) == slot
    counted = total_counts(features.statistics.rule, rows.weights[of_items])[:, -1, 0]
    differences = Counter(dict(zip(rows.fids[of_items].tolist(), counted.tolist(), strict=True)))
    differences.subtract({make_fid(slot, item): count for item, count in views.items()})
    return Audit(
        examples_logged=users.total(),
        examples_applied=_counted_label_total(shard),
        views_miscounted=sum(map(abs, differences.values())),
        users_seen=len(users),
        users_admitted=shard.table(named["user"].table).counter().rows_admitted,
    )


def _counted_label_total(shard: Shard) -> int | None:
    [mean] = [variable.optimizer for variable in shard.spec.dense if variable.name == BASE_RATE]
    count = int(shard.pull_dense()[BASE_RATE][0])
    return count if isinstance(mean, RunningMean) and count < mean.horizon else None


def _count_ids(examples: Path, ends: Positions) -> tuple[Counter[int], Counter[int]]:
    """Count the training examples of each user and the views of each item, up to the offsets `ends`."""
    users, views = Counter[int](), Counter[int]()
    source = LogSource(examples, ["user", "item", COUNTER], follow=False)
    for partition in source.partitions():
        for chunk in source.read(partition, 0):
            is_due = chunk.offsets < ends.get(partition, 0)
            for counts, column, kind in ((users, "user", NOT), (views, "item", SHOWN)):
                if (rows := is_due & counting_mode_mask(chunk.columns, kind)).any():
                    ids = parse_numbers(chunk.columns.column(column)).values[rows]
                    counts.update(ids.astype(np.int64).tolist())
    return users, views
