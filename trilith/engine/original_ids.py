"""Remember the original values of a model's IDs, and list a feature's embeddings under those values.

The values are kept beside the shards, so that they change neither the digest nor the replicas (docs/design/library.md#model).

A feature ID (fid) has its feature's slot, which is a namespace that features can share, above a 48-bit identity. The
identity is the value itself for a small non-negative integer, and otherwise a hash, which cannot be reversed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.engine.saved_ids import without_identities
from trilith.ingest.arrow import arrow_array
from trilith.ingest.record_sizes import CHUNK_BYTES
from trilith.model.columns.arrow import is_list, to_simplest_type
from trilith.model.columns.canonical import as_string
from trilith.model.columns.values import unify_types
from trilith.model.features import ValueFeature
from trilith.model.features.rows import InputRows
from trilith.model.fids import (
    IDENTITY_BITS,
    IDENTITY_MASK,
    MISSING_IDENTITY,
    column_fids,
    slot_prefix,
)
from trilith.ps.state.names import decode_names, filter_name_tables

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, U64
    from trilith.model.features import FeatureSpec, FidFeature
    from trilith.ps.client import RoutingClient

# Records are buffered up to this number, because finding distinct values costs less in large arrays.
_BUFFERED_ROWS = 1 << 16
# Few integer IDs exceed this value, but 255 of 256 hashed IDs do.
_LIKELY_A_HASH = 1 << 40


class OriginalIds:
    """The distinct values that a model's ID features have read. `values` holds them by feature after flush().

    Values pass through three stages: whole records wait in `_buffered`, their distinct values then wait in `_new`, and
    those are finally merged into `values`, which has one Arrow array per feature. Integers that are their own feature
    IDs need no entry.
    """

    def __init__(self, features: FeatureSpec, client: RoutingClient) -> None:
        self.values: dict[str, Any] = {}
        self._features = features
        self._shards: Any = client.shards
        self._client = client
        self._value_features = [
            feature for feature in features.features if isinstance(feature, ValueFeature)
        ]
        self._buffered: list[pa.RecordBatch] = []
        self._rows = 0
        self._size_bytes = 0.0
        # The sorted identities of each feature's deleted IDs, whose values are never kept.
        self._deleted: Mapping[str, U64] = {}
        self._new: dict[str, list[Any]] = {feature.name: [] for feature in self._value_features}

    def add(self, records: pa.RecordBatch, size_bytes: float = 0) -> None:
        """Remember the IDs of records that were trained on. `size_bytes` estimates their memory."""
        self._buffered.append(records)
        self._rows += records.num_rows
        self._size_bytes += size_bytes
        if self._rows >= _BUFFERED_ROWS or self._size_bytes >= CHUNK_BYTES:
            self._flush_buffer()

    def add_values(self, name: str, parts: list[Any]) -> None:
        """Remember the original IDs of a feature's imported embeddings."""
        self._new[name] = [part.drop_null() for part in parts if part.null_count < len(part)]

    def restore(self, values: Mapping[str, Any]) -> None:
        """Adopt the `values` of a saved model."""
        for name, saved in values.items():
            self._set_values(name, saved)

    def forget(self, identities: Mapping[str, U64]) -> None:
        """Drop the values of deleted IDs, now and whenever they occur again. `identities` has them all, by feature."""
        self._deleted = identities
        self.restore(self.values)

    def flush(self) -> None:
        """Bring `values` up to date."""
        self._flush_buffer()
        for feature in self._value_features:
            self._merge_new_values(feature)

    def embeddings(self, feature: FidFeature, leading_weights: int) -> tuple[pa.Table, int]:
        """Return a feature's IDs with their weights and embeddings, and the number of IDs that are not known.

        leading_weights: The number of linear weights before the embedding in a row. Only the first is returned.
        """
        self.flush()
        fids, rows = self._export_feature_rows(feature)
        ids, unknown = self._lookup_original_values(feature, fids)
        columns: dict[str, Any] = {"id": ids}
        if leading_weights:
            columns["weight"] = arrow_array(np.ascontiguousarray(rows[:, 0]))
        if width := rows.shape[1] - leading_weights:
            flat: Any = arrow_array(np.ascontiguousarray(rows[:, leading_weights:]).reshape(-1))
            columns["embedding"] = pa.FixedSizeListArray.from_arrays(flat, width)
        return pa.table(columns).sort_by("id"), unknown

    def strings(self, feature: FidFeature, fids: U64) -> list[str]:
        """Return the original values of feature IDs as strings, with "" for those that are not known."""
        self.flush()
        values = self._lookup_original_values(feature, fids)[0]
        return [as_string(value) or "" for value in values.to_pylist()]

    def _export_feature_rows(self, feature: FidFeature) -> tuple[U64, F32]:
        """Return the feature IDs and weights in a feature's slot, without the row of the missing value."""
        fids = []
        rows = []
        for shard in self._shards:
            table = shard.table(feature.table).export()
            slots = table.fids >> np.uint64(IDENTITY_BITS)
            identities = table.fids & np.uint64(IDENTITY_MASK)
            is_listed = (slots == feature.slot) & (identities != MISSING_IDENTITY)
            fids.append(table.fids[is_listed])
            rows.append(table.weights[is_listed])
        return np.concatenate(fids), np.concatenate(rows)

    def _lookup_original_values(self, feature: FidFeature, fids: U64) -> tuple[Any, int]:
        """Return the original value of each feature ID, or null, and the number of nulls."""
        identities = (fids & np.uint64(IDENTITY_MASK)).astype(np.int64)

        # Build a lookup table, in which value_parts[i][j] is the value of the feature ID fid_parts[i][j].
        value_parts: list[Any] = []
        fid_parts: list[U64] = []

        # The first source is the remembered values of all features in this slot.
        for other in self._value_features:
            if other.slot == feature.slot and other.name in self.values:
                value_parts.append(self.values[other.name])
                fid_parts.append(self._hash_to_fids(other, value_parts[-1]))
        remembered_fids = np.concatenate([fids[:0], *fid_parts])  # fid_parts may be empty
        is_unresolved = ~np.isin(fids, remembered_fids)

        # Guess that a small identity is the integer itself. But if most unresolved IDs are hashes, the few small ones
        # are hashes too.
        is_integer = identities < _LIKELY_A_HASH
        if is_unresolved.any() and is_integer[is_unresolved].mean() < 0.5:
            is_integer[:] = False

        # The second source is the strings that a job stored with keep_names.
        if filter_name_tables(table.name for table in self._shards[0].spec.tables):
            names, _ = decode_names(fids, lambda table, of: self._client.pull({table: of})[table])
            texts = np.array(names, np.object_)
            # A stored string replaces that guess: the ID is an integer if the string spells its identity. An empty
            # string means that none is stored.
            has_text = texts != ""
            is_integer = np.where(has_text, texts == identities.astype(str), is_integer)
            is_named = is_unresolved & ~is_integer & has_text
            if is_named.any():
                fid_parts.append(fids[is_named])
                value_parts.append(pa.array(texts[is_named], pa.string()))

        # The third source is the integers that are their own identities. Concatenation needs at least one part, so
        # add an empty one if there is no other.
        is_own_value = is_unresolved & is_integer
        if is_own_value.any() or not value_parts:
            fid_parts.append(fids[is_own_value])
            value_parts.append(arrow_array(identities[is_own_value]))

        indexes = pc.index_in(arrow_array(fids), arrow_array(np.concatenate(fid_parts)))
        values: Any = pa.concat_arrays(_unify_types(value_parts))
        return values.take(indexes), indexes.null_count

    def _flush_buffer(self) -> None:
        """Move the distinct values of the buffered records to `_new`."""
        buffered = self._buffered
        self._buffered = []
        self._rows = 0
        self._size_bytes = 0.0
        if not buffered:
            return
        if self._features.computed:
            buffered = [self._features.with_computed_columns(batch)[0] for batch in buffered]

        for feature in self._value_features:
            parts = [batch.column(feature.column) for batch in buffered]
            # Flat columns of one type can be joined as they are. Others are first converted to the feature's values.
            has_one_type = all(part.type == parts[0].type for part in parts)
            if not (has_one_type and _is_flat_column(feature, parts[0])):
                parts = _unify_types([self._fids_and_values(feature, part)[1] for part in parts])

            whole: Any = pa.chunked_array(parts)
            if _are_their_own_ids(whole):
                continue

            new = self._new[feature.name]
            new.append(self._fids_and_values(feature, whole.unique())[1])
            # A merge reads all known values, so it waits until there are as many new ones.
            known_count = len(self.values.get(feature.name, ()))
            if sum(map(len, new)) > max(known_count, _BUFFERED_ROWS):
                self._merge_new_values(feature)

    def _merge_new_values(self, feature: ValueFeature) -> None:
        """Add the new values of a feature, and drop those that have no embedding."""
        parts = self._new[feature.name]
        self._new[feature.name] = []
        if not parts:
            return
        if feature.name in self.values:
            parts.append(self.values[feature.name])
        values: Any = pa.chunked_array(_unify_types(parts)).unique()

        fids = self._hash_to_fids(feature, values)
        is_held = np.any(
            [shard.table(feature.table).contains(fids) for shard in self._shards], axis=0
        )
        if feature.attribute_of is not None and feature.attribute_of == self._features.recommended:
            is_held = np.ones(len(fids), np.bool_)  # items hold these values without an embedding
        self._set_values(feature.name, values.filter(pa.array(is_held)))

    def _set_values(self, name: str, values: Any) -> None:
        if name in self._deleted:
            values = without_identities(values, self._deleted[name])
        self.values[name] = values

    def _fids_and_values(self, feature: ValueFeature, column: Any) -> tuple[U64, Any]:
        records = pa.RecordBatch.from_arrays([column], names=[feature.column])
        rows = InputRows(records, np.zeros(len(column), np.int64), self._features.missing)
        fids, values = feature.fids_and_values(rows)
        return fids, to_simplest_type(values)

    def _hash_to_fids(self, feature: ValueFeature, values: Any) -> U64:
        prefix = slot_prefix(feature.name, feature.slot)
        return column_fids(prefix, values, self._features.missing)


def _are_their_own_ids(column: Any) -> bool:
    """Return whether a column holds only small integers, which their feature IDs show."""
    if not pt.is_integer(column.type):
        return False
    ends: Any = pc.min_max(column).as_py()
    return ends["min"] is None or bool(0 <= ends["min"] <= ends["max"] < _LIKELY_A_HASH)


def _is_flat_column(feature: ValueFeature, column: Any) -> bool:
    """Return whether a column has exactly one plain value per record."""
    kind = column.type
    is_encoded = isinstance(kind, pa.DictionaryType | pa.RunEndEncodedType | pa.BaseExtensionType)
    return not (feature.has_many or is_list(kind) or is_encoded)


def _unify_types(parts: list[Any]) -> list[Any]:
    return parts if all(part.type == parts[0].type for part in parts) else unify_types(parts)
