"""What the stream remembers for a job, where its features ask for that."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.job.open_join import tallied_columns
from trilith.job.resolve_examples import has_clock
from trilith.model.features import Histories, History
from trilith.model.features.attributes import attributes_of
from trilith.model.features.vector import KeptVectors
from trilith.ps.event_order import ENTRY, ordered_width
from trilith.ps.features import ATTRIBUTES, HISTORIES, VECTORS
from trilith.ps.memories import memories_table
from trilith.ps.store.migration import migrated

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.job.document import ErrorLocations
    from trilith.job.job_file import Job
    from trilith.job.plan import Learned
    from trilith.model.features import DenseFeature, FeatureSpec
    from trilith.model.features.memories import Memory
    from trilith.ps.shard_spec import ShardSpec


def with_memories(job: Job, features: FeatureSpec, errors: ErrorLocations) -> FeatureSpec:
    """The features with what completes them. Raises JobFileError."""
    histories = _histories(features)
    expires = any(getattr(one, "ttl", None) for one in job.settings.features)
    # What is known of an id comes first: histories may be of that.
    attributes = attributes_of(
        features.features,
        features.layout.numbers,
        expires=expires,
        filtered=features.filtered_numbers,
    )
    memories: list[Memory] = [] if attributes is None else [attributes]
    if vectors := _vectors(features):
        begins = tuple(features.layout.spans[one.name].start for one in vectors)
        memories.append(KeptVectors(vectors, begins, expires))
    if histories:
        memories.append(Histories(histories, expires))
    if not memories:
        return features
    for one in (one for memory in memories for one in memory.features):
        _check(job, one.name, errors)
    return replace(features, memories=tuple(memories), is_tallied=tallied_columns(job) is not None)


def with_remembered(
    shards: Sequence[ShardSpec], features: FeatureSpec, learned: Learned | None
) -> tuple[ShardSpec, ...]:
    """The shards with the tables that these features need. What a store has beside stays: rows may be longer than needed, and those of
    slots that nobody needs expire.
    """
    histories = _histories(features)
    attributes = [
        one.attribute_of for one in features.features if one.attribute_of and not one.is_vector
    ]
    vectors = _vectors(features)
    wanted = {
        HISTORIES: (
            [one.by for one in histories],
            max((ENTRY * one.last for one in histories), default=0),
        ),
        ATTRIBUTES: (attributes, ENTRY * bool(attributes)),
        VECTORS: (
            [one.attribute_of or "" for one in vectors],
            max((1 + one.size for one in vectors), default=0),
        ),
    }
    policies = {policy.slot: policy.ttl_s for table in shards[0].tables for policy in table.slots}
    slot_of = {one.name: one.slot for one in features.with_fids}
    tables = []
    for name, (ids, words) in wanted.items():
        width = ordered_width(name, words) if words else 0
        slots: dict[int, int | None] = {slot_of[one]: policies[slot_of[one]] for one in ids}
        stored = None if learned is None else learned.description.tables.get(name)
        if stored is not None and learned is not None and name not in learned.reset:
            width = max(width, migrated(name, stored).width)
            slots = {**dict.fromkeys(stored.slots, 1), **slots}
        if width:
            tables.append(memories_table(name, width, slots))
    return tuple(replace(shard, tables=(*shard.tables, *tables)) for shard in shards)


def _histories(features: FeatureSpec) -> tuple[History, ...]:
    return tuple(one for one in features.features if isinstance(one, History))


def _vectors(features: FeatureSpec) -> tuple[DenseFeature, ...]:
    return tuple(one for one in features.dense if one.is_vector and one.attribute_of)


def _check(job: Job, name: str, errors: ErrorLocations) -> None:
    """Refuse what would give other histories than there were when the events happened."""
    train = job.settings.train
    path = ("features", [one.name for one in job.settings.features].index(name))
    if not has_clock(job):
        errors.refuse(
            path,
            f"{name} goes by event time, but events have none; add event_time: {{column: ..., unit: s}}, or leave it out",
        )
    if train.passes > 1:
        errors.refuse(
            path,
            f"{name} is of the moment, and train.passes: {train.passes} reads the stream again when it is over; leave passes out, or "
            f"{name}",
        )
    if train.replay is not None:
        errors.refuse(
            path,
            f"{name} is of the moment, and train.replay brings back examples of earlier ones; leave replay out, or {name}",
        )
