"""A bounded sample of the examples that a model last trained on (docs/design/state.md#recent-examples)."""

from __future__ import annotations

from dataclasses import astuple, dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

import msgpack
import numpy as np
import pyarrow as pa

from trilith.base.errors import CorruptFileError, FileMissingError, ForeignFileError
from trilith.model.batch import Batch, FidColumn
from trilith.model.fids import IDENTITY_MASK, MISSING_IDENTITY, slot_prefix
from trilith.ps.block.fields import FieldReader
from trilith.ps.deletions import is_among
from trilith.ps.features import FeatureDescription, feature_differences
from trilith.ps.labels import LabelTarget
from trilith.ps.store.changes.label_change import kept_labels, redefined_labels, renamed_inputs
from trilith.ps.store.description import ModelDescription
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import RECENT_EXAMPLES
from trilith.ps.store.removals.stored import read_removals

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, I64, U64
    from trilith.model.features.layout import FeatureLayout, FidField
    from trilith.ps.features import Features
    from trilith.ps.store.location import Location

# This many examples show a rise of 1% in a common label's loss.
MOST_EXAMPLES = 4_096
# The limit before compression. It keeps heartbeats and writes small if examples have long lists or vectors.
MOST_BYTES = 4 << 20

# Names take little space, so only a corrupt file declares more than this.
_MOST_DECODED_BYTES = 16 * MOST_BYTES
_IDENTITY = np.uint64(IDENTITY_MASK)
# The ID of an example that is older than its feature. Unlike a missing value, it may stand for any user.
_UNRECORDED = np.uint64(MISSING_IDENTITY ^ 1)


class LabelColumn(NamedTuple):
    """One label's values and the predictions from before training, each float32[size] with NaN if unknown."""

    target: LabelTarget | None
    values: F32
    predictions: F32


@dataclass(frozen=True, eq=False, repr=False)
class RecentExamples:
    """Prepared examples, oldest first, with their stateful features filled in. The default sample is empty.

    weights: Each example's weight in the metrics. slates: A number that only the examples of one slate share.
    ids: The IDs of each categorical feature. numbers: The inputs of each numeric feature, float32[size, width].
    features: The definitions under which those values were computed.
    deleted_counts: By column, the number of deleted IDs whose examples the sample is known to lack.
    """

    event_ts_us: I64 = field(default_factory=lambda: np.empty(0, np.int64))
    weights: F32 = field(default_factory=lambda: np.empty(0, np.float32))
    slates: I64 = field(default_factory=lambda: np.empty(0, np.int64))
    ids: Mapping[str, FidColumn] = field(default_factory=dict)
    numbers: Mapping[str, F32] = field(default_factory=dict)
    label_columns: Mapping[str, LabelColumn] = field(default_factory=dict)
    features: Features = ()
    deleted_counts: Mapping[str, int] = field(default_factory=dict)

    @property
    def size(self) -> int:
        return len(self.event_ts_us)

    def labels(self, name: str) -> F32:
        """Return a label's values, with NaN for those that are missing."""
        column = self.label_columns.get(name)
        return _unknown(self.size) if column is None else column.values

    def predictions(self, name: str) -> F32:
        """Return a label's predictions from before training, with NaN for those that are unknown."""
        column = self.label_columns.get(name)
        return _unknown(self.size) if column is None else column.predictions

    def batch(self, layout: FeatureLayout, renamed: Mapping[str, str] = {}) -> Batch:
        """Return the examples as a model's input, without labels. Features that they lack get missing values.

        renamed: Maps a feature's name in the layout to its name in the sample.
        """
        columns = {
            member.name: self._input_ids(renamed.get(member.name, member.name), member)
            for member in layout.fields
        }

        dense = np.empty((self.size, layout.dense_width), np.float32)
        for name, span in layout.dense_slices.items():
            values = self._numbers_of(renamed.get(name, name), span.stop - span.start)
            # Only a learned scaling accepts NaN, which it maps to the median.
            dense[:, span] = values if name in layout.normalised else np.nan_to_num(values)

        return Batch(self.size, columns, dense, self.event_ts_us.copy())

    def tail(self, count: int, most_bytes: int = MOST_BYTES) -> RecentExamples:
        """Return the newest examples: at most `count`, and no more than fit into `most_bytes`."""
        fitting = int(np.count_nonzero(self._example_bytes()[::-1].cumsum() <= most_bytes))
        return self.take(np.arange(self.size - min(count, fitting), self.size))

    def extended(self, newer: Sequence[RecentExamples]) -> RecentExamples:
        """Append samples, and drop the oldest examples beyond the limits. The last sample determines the columns.

        All samples must be named as one model (see named_as()). The newer ones must come from training that skipped
        the deleted IDs which this sample lacks.
        """
        parts = [part for part in (self, *newer) if part.size]
        if not parts:
            return self

        joined = replace(RecentExamples._concatenate(parts), deleted_counts=self.deleted_counts)
        return joined.tail(MOST_EXAMPLES)

    def named_as(self, model: ModelDescription) -> RecentExamples:
        """Return the sample with a model's names, and without the features and labels that it defines differently."""
        if not self.size:
            return self

        features = self.features if model.features is None else model.features
        features = tuple(feature for feature in features if feature.in_use)
        renamed = renamed_inputs(self._describe(), model)
        changed = feature_differences(self.features, features)
        sources = {
            feature.name: renamed.get(feature.name, feature.name)
            for feature in features
            if feature.name not in changed
        }

        return replace(
            self,
            ids={name: self.ids[old] for name, old in sources.items() if old in self.ids},
            numbers={
                name: self.numbers[old] for name, old in sources.items() if old in self.numbers
            },
            label_columns=self._labels_named_as(model),
            features=features,
        )

    def without_deleted(self, deleted: Mapping[str, U64]) -> RecentExamples:
        """Return the sample without the examples that may belong to deleted IDs (ps.deletions.Deletions.ids)."""
        is_deleted = np.zeros(self.size, np.bool_)
        for column, identities in deleted.items():
            owners = self._identities_in(column)
            if len(identities):
                is_deleted |= is_among(owners, identities)

            # An example without a recorded ID may belong to any user, so each new deletion drops it.
            # A list of deleted IDs only grows, so its length shows whether it has new entries.
            if len(identities) != self.deleted_counts.get(column, 0):
                is_deleted |= owners == _UNRECORDED

        counts = {column: len(identities) for column, identities in deleted.items()}
        return replace(self.take(np.flatnonzero(~is_deleted)), deleted_counts=counts)

    def encode(self) -> bytes:
        """Serialize the sample as a compressed record with a checksum."""
        content = msgpack.packb(
            [
                self.event_ts_us.astype("<i8").tobytes(),
                _encode_floats(self.weights),
                self.slates.astype("<i8").tobytes(),
                [[name, *_encode_ids(column)] for name, column in self.ids.items()],
                [
                    [name, values.shape[1], _encode_floats(values)]
                    for name, values in self.numbers.items()
                ],
                [
                    [name, target, _encode_floats(values), _encode_floats(predictions)]
                    for name, (target, values, predictions) in self.label_columns.items()
                ],
                [astuple(feature) for feature in self.features],
                sorted(self.deleted_counts.items()),
            ]
        )
        compressed = pa.Codec("zstd", 1).compress(content, asbytes=True)
        return encode_record(FileKind.RECENT_EXAMPLES, [len(content), compressed])

    @staticmethod
    def decode(data: bytes) -> RecentExamples:
        """Parse the result of encode(). Raises CorruptFileError, also for another version of the format."""
        try:
            payload = decode_record(FileKind.RECENT_EXAMPLES, data, RECENT_EXAMPLES)
            record = FieldReader(RECENT_EXAMPLES, payload, "the record", 2)
            length = record.read_int(most=_MOST_DECODED_BYTES)
            content = pa.decompress(record.read_bytes(), length, "zstd", asbytes=True)
            return _decode_sample(content)
        except (ForeignFileError, ValueError, TypeError, OSError) as error:
            raise CorruptFileError(RECENT_EXAMPLES, f"cannot be decoded ({error})") from error

    @classmethod
    def _concatenate(cls, parts: Sequence[RecentExamples]) -> RecentExamples:
        newest = parts[-1]

        ids = {}
        for name, column in newest.ids.items():
            is_list = column.offsets is not None
            weighted = column.weights is not None
            ids[name] = FidColumn.concatenate(
                [cls._ids_of(part, name, is_list=is_list, weighted=weighted) for part in parts]
            )

        numbers = {
            name: np.concatenate([cls._numbers_of(part, name, values.shape[1]) for part in parts])
            for name, values in newest.numbers.items()
        }
        labels = {
            name: LabelColumn(
                column.target,
                np.concatenate([part.labels(name) for part in parts]),
                np.concatenate([part.predictions(name) for part in parts]),
            )
            for name, column in newest.label_columns.items()
        }

        return cls(
            event_ts_us=np.concatenate([part.event_ts_us for part in parts]),
            weights=np.concatenate([part.weights for part in parts]),
            slates=concatenate_slates([part.slates for part in parts]),
            ids=ids,
            numbers=numbers,
            label_columns=labels,
            features=newest.features,
        )

    def take(self, rows: I64) -> RecentExamples:
        """Return the examples at these ascending positions."""
        if len(rows) == self.size:
            return self

        return replace(
            self,
            event_ts_us=self.event_ts_us[rows],
            weights=self.weights[rows],
            slates=self.slates[rows],
            ids={name: column.take(rows) for name, column in self.ids.items()},
            numbers={name: values[rows] for name, values in self.numbers.items()},
            label_columns={
                name: LabelColumn(target, values[rows], predictions[rows])
                for name, (target, values, predictions) in self.label_columns.items()
            },
        )

    def _example_bytes(self) -> I64:
        """Return each example's encoded size before compression."""
        number_count = sum(values.shape[1] for values in self.numbers.values())
        floats = 1 + number_count + 2 * len(self.label_columns)  # the first is the weight
        integers = 2 + len(self.ids)  # the time, the slate, and each feature's ID or list length

        sizes = np.full(self.size, 4 * floats + 8 * integers, np.int64)
        for column in self.ids.values():
            if column.offsets is not None:
                sizes += column.lengths * (8 if column.weights is None else 12)
        return sizes

    def _ids_of(self, name: str, *, is_list: bool, weighted: bool) -> FidColumn:
        """Return a feature's IDs, or placeholders if the sample does not have them in this form."""
        column = self.ids.get(name)
        if column is not None:
            form = (column.offsets is not None, column.weights is not None)
            if form == (is_list, weighted):
                return column

        if is_list:
            return FidColumn.empty(self.size, weighted=weighted)
        return FidColumn(np.full(self.size, _UNRECORDED))

    def _numbers_of(self, name: str, width: int) -> F32:
        values = self.numbers.get(name)
        if values is None or values.shape[1] != width:
            return _unknown(self.size, width)
        return values

    def _input_ids(self, name: str, member: FidField) -> FidColumn:
        column = self._ids_of(name, is_list=member.pooling is not None, weighted=member.weighted)
        # Histories and sequences list their latest entries first.
        column = column.take(np.arange(self.size), member.longest)

        identities = column.fids & _IDENTITY
        identities[identities == _UNRECORDED] = MISSING_IDENTITY
        return replace(column, fids=identities | slot_prefix(member.name, member.slot))

    def _identities_in(self, column: str) -> U64:
        """Return each example's identity in a raw column, as a categorical feature has recorded it."""
        for feature in self.features:
            reads_column = feature.kind == "categorical" and ("column", column) in feature.settings
            if reads_column and feature.name in self.ids:
                return self.ids[feature.name].fids & _IDENTITY
        return np.full(self.size, _UNRECORDED)

    def _describe(self) -> ModelDescription:
        """Describe the features and labels of the model that trained on the examples."""
        targets = [column.target for column in self.label_columns.values()]
        return ModelDescription(
            seed=0,
            tables={},
            dense={},
            features=self.features,
            labels=tuple(self.label_columns),
            label_targets=tuple(target for target in targets if target is not None),
        )

    def _labels_named_as(self, model: ModelDescription) -> Mapping[str, LabelColumn]:
        targets = model.targets_by_label
        knows_columns = bool(targets) and all(target.column for target in targets.values())
        if not knows_columns:  # a checkpoint of an earlier release
            return self.label_columns

        own = self._describe()
        redefined = redefined_labels(own, model)
        kept = kept_labels(own, model)

        # A new label gets an empty column, because the names of pair counts depend on the number of labels.
        columns = {}
        for name, target in targets.items():
            if name in kept and name not in redefined:
                columns[name] = self.label_columns[kept[name]]._replace(target=target)
            else:
                columns[name] = LabelColumn(target, _unknown(self.size), _unknown(self.size))
        return columns


def concatenate_slates(parts: Sequence[I64]) -> I64:
    """Concatenate slate numbers, and renumber them so that no two parts share one."""
    renumbered = []
    first = 0
    for slates in parts:
        # A slate's first position in sorted order is below len(slates). For example, [7, 7, 3] becomes [1, 1, 0].
        renumbered.append(first + np.sort(slates).searchsorted(slates))
        first += len(slates)
    return np.concatenate(renumbered)


def read_recent_examples(location: Location) -> RecentExamples:
    """Return a store's sample without its deleted IDs, or an empty one. Raises CorruptFileError or StoreError."""
    try:
        sample = RecentExamples.decode(location.read(RECENT_EXAMPLES))
    except FileMissingError:
        return RecentExamples()
    return sample.without_deleted(read_removals(location).deletions.ids)


def read_intact_examples(location: Location) -> RecentExamples:
    """Return a store's sample, or an empty one if its file is damaged. Raises StoreError."""
    try:
        return read_recent_examples(location)
    except CorruptFileError:
        return RecentExamples()


def write_recent_examples(location: Location, sample: RecentExamples) -> None:
    """Replace a store's sample. The caller must hold the store's lease. Raises StoreError."""
    if sample.size:
        location.write(RECENT_EXAMPLES, [sample.encode()])
    else:
        location.delete([RECENT_EXAMPLES])


def _unknown(*shape: int) -> F32:
    return np.full(shape, np.nan, np.float32)


def _encode_floats(values: F32) -> bytes:
    return values.astype("<f4").tobytes()


def _decode_floats(data: bytes, *shape: int) -> F32:
    return np.frombuffer(data, "<f4").reshape(shape)


def _encode_ids(column: FidColumn) -> list[bytes | None]:
    return [
        column.fids.astype("<u8").tobytes(),
        None if column.offsets is None else column.lengths.astype("<u4").tobytes(),
        None if column.weights is None else _encode_floats(column.weights),
    ]


def _decode_ids(size: int, fids: bytes, lengths: bytes | None, weights: bytes | None) -> FidColumn:
    if lengths is None:
        return FidColumn(np.frombuffer(fids, "<u8").reshape(size))

    offsets = np.append(0, np.frombuffer(lengths, "<u4").reshape(size).cumsum(dtype=np.int64))
    return FidColumn(
        np.frombuffer(fids, "<u8").reshape(offsets[-1]),
        offsets,
        None if weights is None else _decode_floats(weights, offsets[-1]),
    )


def _decode_sample(content: bytes) -> RecentExamples:
    """Parse a sample. Raises TypeError, or ValueError, as reshape() does for an array of the wrong length."""
    fields = msgpack.unpackb(content, use_list=False)
    times, weights, slates, ids, numbers, labels, features, deleted_counts = fields

    event_ts_us = np.frombuffer(times, "<i8")
    size = len(event_ts_us)
    return RecentExamples(
        event_ts_us=event_ts_us,
        weights=_decode_floats(weights, size),
        slates=np.frombuffer(slates, "<i8").reshape(size),
        ids={name: _decode_ids(size, *arrays) for name, *arrays in ids},
        numbers={name: _decode_floats(values, size, width) for name, width, values in numbers},
        label_columns={
            name: LabelColumn(
                None if target is None else LabelTarget(*target),
                _decode_floats(values, size),
                _decode_floats(predictions, size),
            )
            for name, target, values, predictions in labels
        },
        features=tuple(FeatureDescription(*feature) for feature in features),
        deleted_counts=dict(deleted_counts),
    )
