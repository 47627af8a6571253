"""Find the source records of the store's recent examples.

The examples have no offsets, so each is matched with a record by a key: the hash of values that an edit leaves alone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ingest.arrow import arrow_array
from trilith.ingest.stream.hashing import salted_hash
from trilith.model.features.categorical import Categorical
from trilith.model.features.numeric import Numeric

if TYPE_CHECKING:
    from collections.abc import Collection

    import pyarrow as pa

    from trilith.base.arrays import I64, U64
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureSpec
    from trilith.model.features.spec import Extracted
    from trilith.model.recent_examples import RecentExamples

# Fewer matches would show only a very large rise. A small sample needs matches for half of its examples instead.
_LEAST_MATCHES = 256
# A wrong match makes a harmless edit look harmful, but this share of them cannot cause a clear rise.
_MOST_WRONG_SHARE = 0.01
# A few examples may never be found, such as those whose implausible event time was replaced.
_MOST_ABSENT_SHARE = 0.01
# More features would rarely tell further examples apart, and would slow the matching for a wide job.
_MOST_KEY_FEATURES = 16


class Matches(NamedTuple):
    """Pairs of rows: the example examples[i] comes from the kept record records[i]. `examples` ascends."""

    examples: I64
    records: I64


class KeyMatcher:
    """Matches each example with the only record that has its key. Repeated examples share their record."""

    def __init__(self, example_keys: U64) -> None:
        self._keys, self._key_of_example = np.unique(example_keys, return_inverse=True)
        self._record_counts = np.zeros(len(self._keys), np.int64)
        self._record_of_key = np.zeros(len(self._keys), np.int64)
        self._kept = 0

    @property
    def absent(self) -> int:
        """The number of examples whose key no record has had so far."""
        return int(np.count_nonzero(self._record_counts[self._key_of_example] == 0))

    def add(self, record_keys: U64) -> I64:
        """Count further records, and return the rows to keep. All kept records are numbered in this order."""
        nearest = self._keys.searchsorted(record_keys).clip(max=len(self._keys) - 1)
        rows = np.flatnonzero(self._keys[nearest] == record_keys)
        self._record_counts += np.bincount(nearest[rows], minlength=len(self._keys))

        kept: I64 = rows[self._record_counts[nearest[rows]] == 1]
        self._record_of_key[nearest[kept]] = self._kept + np.arange(len(kept))
        self._kept += len(kept)
        return kept

    def matches(self) -> Matches | None:
        """Return the matches, or None if they are too few, or if too many of them may be wrong."""
        counts = self._record_counts[self._key_of_example]
        examples = np.flatnonzero(counts == 1)
        if len(examples) < min(_LEAST_MATCHES, len(counts) / 2):
            return None

        # If an example's own record was not read, the example is absent, or it has the key of another record by
        # chance. The examples with one record and those with two show the odds of that chance.
        odds = np.count_nonzero(counts == 2) / len(examples)
        if self.absent * odds > _MOST_WRONG_SHARE * len(examples):
            return None
        return Matches(examples, self._record_of_key[self._key_of_example[examples]])


class RawRows(NamedTuple):
    """The raw columns of examples, with each one's event time."""

    columns: pa.RecordBatch
    event_ts_us: I64


class RecordSearch:
    """The search for the records of some examples. A reader calls add() until the search is complete.

    kept: The records that Matches.records refers to, in pieces.
    since_us: The event time of the oldest example.
    """

    def __init__(
        self,
        examples: RecentExamples,
        features: FeatureSpec,
        edited: Collection[str],
        *,
        is_timed: bool,
    ) -> None:
        """Choose the features of the key.

        edited: The features whose values may differ between an example and its record.
        is_timed: Whether a record gets the same event time as in training, so that the key may include it.
        """
        recorded = {*examples.ids, *examples.numbers}.difference(edited)
        key_features = [
            feature
            for feature in features.features
            if isinstance(feature, Categorical | Numeric)
            and feature.name in recorded
            and not feature.is_stateful
        ][:_MOST_KEY_FEATURES]
        self._key_spec = features.restricted_to(key_features) if key_features else None
        self._is_timed = is_timed
        self._size = examples.size

        stored = None if self._key_spec is None else examples.batch(self._key_spec.layout)
        self.matcher = KeyMatcher(self._keys(stored, examples.event_ts_us))
        self.kept: list[RawRows] = []
        self.since_us = int(examples.event_ts_us.min())

    @property
    def is_complete(self) -> bool:
        return self.matcher.absent <= _MOST_ABSENT_SHARE * self._size

    def add(self, rows: RawRows) -> None:
        """Keep the rows that may be the records of examples. Raises FeatureError if they lack a column."""
        values = None
        if self._key_spec is not None:
            columns, _ = self._key_spec.with_computed_columns(rows.columns)
            values = self._key_spec.extract(columns, rows.event_ts_us)

        kept = self.matcher.add(self._keys(values, rows.event_ts_us))
        if len(kept):
            self.kept.append(RawRows(rows.columns.take(arrow_array(kept)), rows.event_ts_us[kept]))

    def _keys(self, values: Batch | Extracted | None, event_ts_us: I64) -> U64:
        parts = [event_ts_us.view(np.uint64)] if self._is_timed else []
        if values is not None:
            parts += [values.columns[name].fids for name in sorted(values.columns)]
            parts += [*np.nan_to_num(values.dense).view(np.uint32).astype(np.uint64).T]

        keys = np.zeros(len(event_ts_us), np.uint64)
        for part in parts:
            keys = salted_hash(keys + part, 0)
        return keys
