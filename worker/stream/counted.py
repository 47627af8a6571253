"""The records of a batch that read and update state, such as counts, histories and attributes."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.assembly.assemble import concat_batches, select_rows
from trilith.model.record_kinds import Effect, Kind

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I64, Bool
    from trilith.model.batch import Batch


class CountedExamples(NamedTuple):
    """The records of a batch that read or update state, including those that are not trained on.

    batch: The records' features, labels and kinds. A record's kind determines which state it updates.
    groups: Each record's slate number, or -1 for a record that only updates state (with_reads_at_slate_starts).
    places: Each record's index in the worker's stream.
    learned: Each training example's index in `batch` (see `training_rows`), or None if both have the same rows.
    numbers: Each record's values in the numeric columns whose per-ID averages are tracked, if there are such columns.
    has_drawn_negatives: Whether the negative examples were sampled at random, instead of shown to a user.
    is_late: Whether the stored state may include later events, so that no example may use that state.
    """

    batch: Batch
    groups: I64
    places: I64
    learned: I64 | None = None
    numbers: F64 | None = None
    has_drawn_negatives: bool = False
    is_late: bool = False

    @property
    def training_rows(self) -> I64:
        """Each training example's index in `batch`, or -1 if the example must not read the current state."""
        return np.arange(self.batch.size) if self.learned is None else self.learned

    @property
    def stores_attributes(self) -> Bool:
        """A mask of the records whose attributes are stored."""
        batch = self.batch
        if not self.has_drawn_negatives:
            return batch.has_effect(Effect.STORES_ATTRIBUTES)
        # Skip drawn negatives. Their attributes are copies from an old record, or belong to another item.
        return (np.asarray(batch.labels) > 0) | batch.is_kind(Kind.CATALOG_UPDATE)

    def select(self, rows: I64) -> CountedExamples:
        """Return the records `rows` in that order. A training example whose record is not among them reads no state."""
        index = np.full(self.batch.size + 1, -1)  # the extra entry maps -1 to itself
        index[rows] = np.arange(len(rows))
        return self._replace(
            batch=select_rows(self.batch, rows),
            groups=self.groups[rows],
            places=self.places[rows],
            learned=index[self.training_rows],
            numbers=None if self.numbers is None else self.numbers[rows],
        )

    def without_kind(self, kind: Kind) -> CountedExamples:
        """Return the records of all other kinds."""
        is_dropped = self.batch.is_kind(kind)
        return self.select(np.flatnonzero(~is_dropped)) if is_dropped.any() else self

    def followed_by(self, other: CountedExamples) -> CountedExamples:
        """Return a copy with the records of `other` appended. They update state, but are not training examples."""
        if not self.batch.size:
            return self._replace(
                batch=other.batch,
                groups=other.groups,
                places=other.places,
                learned=self.training_rows,
                numbers=other.numbers,
            )

        numbers = None
        if self.numbers is not None and other.numbers is not None:
            numbers = np.vstack([self.numbers, other.numbers])
        return self._replace(
            batch=concat_batches([self.batch, other.batch]),
            groups=np.append(self.groups, other.groups),
            places=np.append(self.places, other.places),
            learned=self.training_rows,
            numbers=numbers,
        )

    def with_outcomes_hidden(self, blank: float) -> CountedExamples:
        """Return a copy with the label `blank` in each record whose kind must not add its label to the statistics."""
        labels = np.array(self.batch.labels)
        numbers = self.numbers
        has_outcome = self.batch.has_effect(Effect.COUNTS_OUTCOME)
        labels[~has_outcome] = blank
        return self._replace(
            batch=replace(self.batch, labels=labels),
            numbers=None if numbers is None else np.where(has_outcome[:, None], numbers, np.nan),
        )

    def with_reads_at_slate_starts(self) -> CountedExamples:
        """Make each example read the statistics as they were when its slate began, even if slates are interleaved.

        Each example becomes two records. One reads at the start of the slate, and the other updates in stream order.
        For example, the slates [A, B, A] become: read 0, read 2, update 0, read 1, update 1, update 2. The records must
        be exactly the training examples.
        """
        size = self.batch.size
        _, firsts, slates = np.unique(self.groups, return_index=True, return_inverse=True)
        starts = firsts[slates]  # for each row, the first row of its slate

        # Reads get even sort keys and updates odd ones, so a slate's reads come just before its first update.
        read_keys = 2 * starts
        update_keys = 2 * np.arange(size) + 1
        order = np.argsort(np.append(read_keys, update_keys), kind="stable")
        # An index below `size` is a row's read, and `size` more is the same row's update.
        rows = order % size
        is_read = order < size

        twice = self.select(rows)
        batch = replace(
            twice.batch,
            event_ts_us=self.batch.event_ts_us[np.where(is_read, starts[rows], rows)],
            kinds=np.where(is_read, np.uint8(Kind.READ), twice.batch.record_kinds),
        )
        # Updates belong to no slate (-1). Each example trains on its read, whose new row the inverse of `order` gives.
        groups = np.where(is_read, twice.groups, -1)
        return twice._replace(batch=batch, groups=groups, learned=np.argsort(order)[:size])
