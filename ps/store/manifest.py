"""Checkpoint manifests and their serialization.

A manifest is self-contained: it lists a checkpoint's files in order, and describes the model. A snapshot is a
named manifest. Both are stored as records (ps.store.formats.envelope) with their fields in dataclass order.

A record consists of nested lists. Each read_*() call of a FieldReader consumes the next field of one list, so the calls
must have the order in which the fields were written. A number after a list's name is the length that the list, or each
of its entries, must have.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from itertools import repeat
from operator import itemgetter, lt
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, SpecError
from trilith.ps.block.block import Cursor
from trilith.ps.block.fields import FieldReader
from trilith.ps.features import FeatureDescription
from trilith.ps.labels import LabelTarget
from trilith.ps.store.description import (
    DenseDescription,
    ModelDescription,
    TableDescription,
    row_bytes,
)
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.formats.old_descriptions import migrate_description
from trilith.ps.store.names import parse_cursor, parse_snapshot

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.dense.spec import Parts
    from trilith.ps.features import Features
    from trilith.ps.stream import Positions

# Per partition, the offset ranges [begin, end) to skip whenever the stream is read again.
Skips = dict[str, tuple[tuple[int, int], ...]]

# A stored description is a prefix of these fields, which ends at one of the bars. Readers ignore any further fields.
#   seed, tables, dense | features | recipe | trace, revision | definition | labels, label_targets |
_FIELDS_BEFORE_FEATURES = 3
_FIELDS_BEFORE_RECIPE = 4
_FIELDS_BEFORE_TRACE = 5
_FIELDS_BEFORE_DEFINITION = 7
_FIELDS_BEFORE_LABELS = 8
# Longer than any real chain, and small enough that a corrupt file cannot exhaust memory.
_MOST_BLOCKS = 1 << 20


@dataclass(frozen=True, slots=True)
class ShardChain:
    """The files that restore one shard: a full snapshot, then incremental updates (`blocks`) in order.

    base: The snapshot's version, or None to start empty. positions: The restored shard's stream offsets.
    Any block but the last may be a merged block (ps.store.names.merged_block_cursor).
    """

    shard: int
    base: Cursor | None
    blocks: tuple[Cursor, ...]
    positions: Positions = field(default_factory=dict)

    @property
    def cursor(self) -> Cursor:
        """The model version and fencing token of the shard's last file, or (0, 0) if it has no files."""
        if self.blocks:
            return self.blocks[-1]
        return self.base or Cursor(0, 0)


@dataclass(frozen=True, slots=True)
class Manifest:
    """The immutable record of one checkpoint, which is written after all the files that it references.

    at: The checkpoint's model version, which only increases, and its writer's fencing token.
    model: The model's current fingerprint.
    shards: Each shard's files, with hash buckets divided evenly among the shards.
    aligned: Whether all shards were saved at the same stream offsets. event_ts_us: The latest event time.
    bytes_written: The size of this version's incremental files. rows: Each table's row count over all shards.
    skips: The stream ranges that were rolled back. worker: Opaque worker state (metrics, guard, counts).
    """

    at: Cursor
    model: str
    description: ModelDescription
    shards: tuple[ShardChain, ...]
    positions: Positions
    event_ts_us: int
    created_us: int
    bytes_written: int = 0
    rows: Mapping[str, int] = field(default_factory=dict)
    aligned: bool = True
    skips: Skips = field(default_factory=dict)
    worker: bytes = b""

    @property
    def is_self_contained(self) -> bool:
        """Whether each shard is one block that builds on nothing, as in a checkpoint of Model.save()."""
        return all(chain.base is None and len(chain.blocks) == 1 for chain in self.shards)

    @property
    def includes_all_shards(self) -> bool:
        """Whether the checkpoint includes at least one file, even an empty one, from every shard."""
        return bool(self.shards) and all(chain.cursor.epoch for chain in self.shards)

    @property
    def has_trained_model(self) -> bool:
        """Whether the checkpoint holds a trained model, rather than predating the first example."""
        return self.includes_all_shards and (
            any(self.positions.values()) or any(self.rows.values())
        )

    @property
    def model_bytes(self) -> int:
        """The size that the model's rows and dense variables would have in base snapshots."""
        rows_bytes = sum(
            self.rows.get(name, 0) * row_bytes(table.width, table.state_width)
            for name, table in self.description.tables.items()
        )
        dense_bytes = sum(variable.size_bytes for variable in self.description.dense.values())
        return rows_bytes + dense_bytes

    def check_aligned(self) -> None:
        """Raise SpecError if the shards were saved at different stream offsets, which prevents resharding."""
        if not self.aligned:
            raise SpecError(
                f"in checkpoint {self.at.epoch}, the shards are at different positions of the stream, "
                f"so it can be restored only onto the same number of shards ({len(self.shards)}); take "
                "an aligned snapshot (ps-admin snapshot create) and use that"
            )


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A named checkpoint, which retention never deletes. created_us is the time at which it was named."""

    name: str
    created_us: int
    manifest: Manifest


def encode_manifest(manifest: Manifest) -> bytes:
    """Serialize a manifest deterministically."""
    return encode_record(FileKind.MANIFEST, manifest_to_fields(manifest))


def decode_manifest(data: bytes, name: str) -> Manifest:
    """Parse a checkpoint manifest file. Raises CorruptFileError, or ForeignFileError for another version."""
    manifest = manifest_from_fields(decode_record(FileKind.MANIFEST, data, name), name)
    if parse_cursor(name) != manifest.at:
        raise FieldReader(name, [], "").corruption_error(
            "the file does not match its name: it holds the checkpoint of model version "
            f"{manifest.at.epoch} (fencing token {manifest.at.generation})"
        )
    return manifest


def manifest_to_fields(manifest: Manifest) -> list[object]:
    """Convert a manifest to nested lists, strings and numbers for msgpack."""
    return [
        *manifest.at,
        manifest.model,
        _description_fields(manifest.description),
        [
            [
                chain.shard,
                None if chain.base is None else list(chain.base),
                _run_length_encode(chain.blocks),
                sorted(chain.positions.items()),
            ]
            for chain in manifest.shards
        ],
        sorted(manifest.positions.items()),
        manifest.event_ts_us,
        manifest.created_us,
        None,  # an unused field of the format
        manifest.bytes_written,
        sorted(manifest.rows.items()),
        manifest.aligned,
        sorted(manifest.skips.items()),
        manifest.worker,
    ]


def manifest_from_fields(payload: object, name: str) -> Manifest:
    """Build a manifest from the output of manifest_to_fields(). Raises CorruptFileError."""
    fields = FieldReader(name, payload, "manifest", 14)
    manifest = Manifest(
        at=fields.read_cursor(),
        model=fields.read_str(),
        description=_read_description(fields.read_nested("description")),
        shards=_read_chains(fields),
        positions=fields.read_ints_by_name("position"),
        event_ts_us=fields.read_time_us(),
        created_us=fields.read_time_us(),
        bytes_written=_read_bytes_written(fields),
        rows=fields.read_ints_by_name("rows"),
        aligned=fields.read_bool(),
        skips={
            partition: _read_ranges(entry)
            for partition, entry in fields.read_named_entries("skipped range", 2)
        },
        worker=fields.read_bytes(),
    )
    description = migrate_description(manifest.description, manifest.worker)
    return replace(manifest, description=description)


def _description_fields(description: ModelDescription) -> list[object]:
    # A manifest that is written again, as for a snapshot, must describe the files that it still refers to.
    stored_tables = {**description.tables, **description.old_tables}
    stored_dense = {**description.dense, **description.old_dense}
    tables = [_table_fields(name, table) for name, table in sorted(stored_tables.items())]
    dense = [_dense_fields(name, variable) for name, variable in sorted(stored_dense.items())]
    features = None
    if description.features is not None:
        features = [_feature_fields(feature) for feature in description.features]
    return [description.seed, tables, dense, features, *_later_description_fields(description)]


def _table_fields(name: str, table: TableDescription) -> list[object]:
    slots = sorted(table.slots.items())
    return [name, table.width, table.state_width, table.optimizer, table.initializer, slots]


def _feature_fields(feature: FeatureDescription) -> list[object]:
    members = [[member] for member in feature.members]
    return [
        feature.name,
        feature.kind,
        feature.settings,
        feature.table,
        feature.slot,
        members,
        feature.in_use,
    ]


def _later_description_fields(description: ModelDescription) -> list[object]:
    """Serialize the fields that follow the features. They end early if the recipe or the labels are unknown."""
    if description.recipe is None:
        return []

    fields = [description.recipe, description.trace, description.revision, description.definition]
    if description.labels is None:
        return [*fields]

    names = [[name] for name in description.labels]
    targets = [list(target) for target in description.label_targets]
    return [*fields, names, targets]


def _dense_fields(name: str, variable: DenseDescription) -> list[object]:
    shape = list(variable.shape)
    return [name, shape, variable.state_size, variable.optimizer, variable.parts, variable.sliced]


def _read_dense(variable: FieldReader, *, has_parts: bool) -> DenseDescription:
    """Parse the fields of _dense_fields() that follow the name. The lengths below include the name."""
    # Older manifests omit the last field, `sliced`, if it is false.
    length = 5 if has_parts else 4
    if variable.length not in (length, length + 1):
        raise variable.corruption_error(f"is not a list of {length} or {length + 1} fields")
    return DenseDescription(
        shape=_read_shape(variable.read_nested("shape")),
        state_size=variable.read_int(),
        optimizer=variable.read_str(),
        parts=_read_axis_segments(variable.read_nested("parts")) if has_parts else (),
        sliced=variable.length > length and variable.read_bool(),
    )


def _read_description(fields: FieldReader) -> ModelDescription:
    """Parse a model description. Early ones have no features, and their dense variables have no parts."""
    has_features = fields.length > _FIELDS_BEFORE_FEATURES
    has_labels = fields.length > _FIELDS_BEFORE_LABELS
    return ModelDescription(
        seed=fields.read_int(least=-(1 << 63), most=(1 << 64) - 1),  # any int64 or uint64
        tables={
            name: TableDescription(
                width=table.read_int(),
                state_width=table.read_int(),
                optimizer=table.read_str(),
                initializer=table.read_str(),
                slots={slot.read_int(): slot.read_str() for slot in table.read_entries("slot", 2)},
            )
            for name, table in fields.read_named_entries("table", 6)
        },
        dense={
            name: _read_dense(variable, has_parts=has_features)
            for name, variable in fields.read_named_entries("dense variable", None)
        },
        features=_read_features(fields.read_optional_nested("features")) if has_features else None,
        recipe=fields.read_str() if fields.length > _FIELDS_BEFORE_RECIPE else None,
        trace=fields.read_bytes() if fields.length > _FIELDS_BEFORE_TRACE else b"",
        revision=fields.read_int() if fields.length > _FIELDS_BEFORE_TRACE else 0,
        definition=fields.read_bytes() if fields.length > _FIELDS_BEFORE_DEFINITION else b"",
        labels=_read_label_names(fields) if has_labels else None,
        label_targets=_read_label_targets(fields) if has_labels else (),
    )


def _read_label_names(fields: FieldReader) -> tuple[str, ...]:
    return tuple(label.read_str() for label in fields.read_entries("label", 1))


def _read_label_targets(fields: FieldReader) -> tuple[LabelTarget, ...]:
    return tuple(
        LabelTarget(
            column=target.read_optional_str(),
            positive_if=target.read_optional_str(),
            loss=target.read_str(),
            given=target.read_optional_str(),
        )
        for target in fields.read_entries("label target", 4)
    )


def _read_axis_segments(axes: FieldReader) -> tuple[Parts | None, ...]:
    return tuple(
        _read_parts(axes.read_optional_nested("parts of an axis")) for _ in range(axes.length)
    )


def _read_parts(parts: FieldReader | None) -> Parts | None:
    if parts is None:
        return None
    entries = (parts.read_nested("part", 2) for _ in range(parts.length))
    return tuple((entry.read_str(), entry.read_int()) for entry in entries)


def _read_features(features: FieldReader | None) -> Features | None:
    if features is None:
        return None
    return tuple(
        FeatureDescription(
            name=entry.read_str(),
            kind=entry.read_str(),
            settings=tuple(
                (pair.read_str(), pair.read_str()) for pair in entry.read_entries("setting", 2)
            ),
            table=entry.read_optional_str(),
            slot=entry.read_optional_int(),
            members=tuple(member.read_str() for member in entry.read_entries("member", 1)),
            in_use=entry.read_bool(),
        )
        for entry in (features.read_nested("feature", 7) for _ in range(features.length))
    )


def _read_shape(extents: FieldReader) -> tuple[int, ...]:
    return tuple(extents.read_int() for _ in range(extents.length))


def _read_bytes_written(fields: FieldReader) -> int:
    fields.read_optional_time_us()  # skip the unused field before it
    return fields.read_int()


def _read_chains(fields: FieldReader) -> tuple[ShardChain, ...]:
    chains: list[ShardChain] = []
    for entry in fields.read_entries("chain", 4):
        shard = entry.read_int()
        if shard != len(chains):
            raise fields.corruption_error(
                f"lists shard {shard} where shard {len(chains)} was expected"
            )

        base = entry.read_optional_cursor()
        blocks = _read_run_length_cursors(entry)
        # Each file must have a higher epoch than the one before it. A chain can be long, so this avoids a Python loop.
        files = blocks if base is None else (base, *blocks)
        epochs = list(map(itemgetter(0), files))
        is_increasing = all(map(lt, epochs, epochs[1:], strict=False))
        if not is_increasing:
            raise fields.corruption_error(
                f"lists the checkpoint files of shard {shard} out of order"
            )
        chains.append(ShardChain(shard, base, blocks, entry.read_ints_by_name("position")))

    if not chains:
        raise fields.corruption_error("lists no shards, but a checkpoint needs at least one")
    return tuple(chains)


def _run_length_encode(cursors: tuple[Cursor, ...]) -> list[list[int]]:
    """Run-length encode consecutive model versions as [first version, fencing token, count] lists.

    For example, the cursors (4, 1), (5, 1), (6, 2) become [[4, 1, 2], [6, 2, 1]].
    """
    runs: list[list[int]] = []
    continuation = None  # the cursor that would extend the last run
    for epoch, generation in cursors:
        if (epoch, generation) == continuation:
            runs[-1][-1] += 1
        else:
            runs.append([epoch, generation, 1])
        continuation = (epoch + 1, generation)
    return runs


def _read_run_length_cursors(fields: FieldReader) -> tuple[Cursor, ...]:
    cursors: list[Cursor] = []
    for run in fields.read_entries("run of blocks", 3):
        epoch = run.read_int()
        # A negative generation marks a merged block.
        generation = run.read_signed()
        count = run.read_int(least=1, most=_MOST_BLOCKS)
        if len(cursors) + count > _MOST_BLOCKS:
            raise run.corruption_error(
                f"gives one shard more than the limit of {_MOST_BLOCKS:,} incremental files"
            )
        # This builds each Cursor(epoch, generation) without a Python call per cursor.
        pairs = zip(range(epoch, epoch + count), repeat(generation), strict=False)
        cursors += map(tuple.__new__, repeat(Cursor), pairs)
    return tuple(cursors)


def _read_ranges(entry: FieldReader) -> tuple[tuple[int, int], ...]:
    ranges = []
    for pair in entry.read_entries("range", 2):
        begin = pair.read_int()
        end = pair.read_int()
        if begin >= end:
            raise pair.corruption_error(
                f"[{begin}, {end}) is empty, but a range of stream offsets must end after it begins"
            )
        ranges.append((begin, end))
    return tuple(ranges)


def encode_snapshot(snapshot: Snapshot) -> bytes:
    fields = [snapshot.name, snapshot.created_us, manifest_to_fields(snapshot.manifest)]
    return encode_record(FileKind.SNAPSHOT, fields)


def decode_snapshot(data: bytes, name: str) -> Snapshot:
    """Parse the snapshot file `name`, raising the same errors as decode_manifest()."""
    fields = FieldReader(name, decode_record(FileKind.SNAPSHOT, data, name), "snapshot", 3)
    stored_name = fields.read_str()
    if stored_name != parse_snapshot(name):
        raise CorruptFileError(
            name, f"the file does not match its name: it holds snapshot {stored_name!r}"
        )
    return Snapshot(
        stored_name, fields.read_time_us(), manifest_from_fields(fields.read_field(), name)
    )
