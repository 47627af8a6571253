"""Apply a job's admission rules and TTLs to what a worker pushes (docs/design/state.md#filtering-and-expiry).

The shards admit IDs and expire rows. A worker tells them which examples are new occurrences, and stores no state for an
ID that they have not admitted.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.features.attributes import AttributeEnricher
from trilith.model.fids import IDENTITY_BITS
from trilith.model.record_kinds import Kind
from trilith.ps.admission import AdmitAll
from trilith.ps.messages import HAS_ROW
from trilith.worker.learning.step import require_labels

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.base.arrays import I64, U64, Bool
    from trilith.model.batch import Batch, Lookup
    from trilith.model.features import FeatureSpec
    from trilith.model.features.enricher import Enriched, Enricher, Examples, Pull
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.table.spec import SlotPolicy
    from trilith.worker.learning.learners import Ready

    Results = Sequence[tuple[Enricher, Enriched]]


@dataclass(frozen=True)
class IdRules:
    """A worker's view of the admission rules and TTLs.

    tables: The embedding tables that have an admission rule or a TTL.
    has_ttl: Whether any of them has a TTL.
    filtered_slots: The table of each slot whose IDs get no state until they are admitted.
    filtered_features: The names of the features in those slots.
    recommended: The feature of the recommended items. Their attributes form the catalog, and are never filtered.
    draws_negatives: Whether the negative examples are drawn at random, and so are no occurrences.
    """

    tables: frozenset[str]
    has_ttl: bool
    filtered_slots: Mapping[int, str] = field(default_factory=dict)
    filtered_features: frozenset[str] = frozenset()
    recommended: str | None = None
    draws_negatives: bool = False

    @classmethod
    def of_embeddings(cls, shards: Sequence[ShardSpec]) -> IdRules:
        """Return rules that filter no state."""
        policies = [*_embedding_policies(shards)]
        expiring = {table for table, policy in policies if policy.ttl_s is not None}
        filtering = {table for table, policy in policies if policy.admission != AdmitAll()}
        return cls(frozenset(expiring | filtering), has_ttl=bool(expiring))

    @classmethod
    def of_all_state(
        cls, shards: Sequence[ShardSpec], features: FeatureSpec, *, draws_negatives: bool
    ) -> IdRules:
        """Return the rules of a model whose state follows its IDs."""
        policies = _embedding_policies(shards)
        slots = {policy.slot: table for table, policy in policies if policy.admission != AdmitAll()}
        names = [feature.name for feature in features.fid_features if feature.slot in slots]
        return replace(
            cls.of_embeddings(shards),
            filtered_slots=slots,
            filtered_features=frozenset(names),
            recommended=features.recommended,
            draws_negatives=draws_negatives,
        )

    def mark_occurrences(self, ready: Ready) -> Ready:
        """Return a batch with the facts that the shards need for admission and expiry. This is its last step."""
        prepared = ready.prepared
        batch = prepared.batch
        if self.has_ttl:
            times_us = prepared.counted.batch.event_ts_us
            if prepared.seen is None:
                times_us = times_us[: batch.size - prepared.replayed]
            ready = ready._replace(prepared=replace(prepared, covered_us=_covered_us(times_us)))

        is_new = self._new_example_mask(batch)
        if is_new is None:
            return ready
        lookups = {
            table: _with_occurrences(lookup, batch, is_new) if table in self.tables else lookup
            for table, lookup in ready.lookups.items()
        }
        return ready._replace(lookups=lookups, is_new=is_new)

    def _new_example_mask(self, batch: Batch) -> Bool | None:
        """Return a mask of the examples that are new occurrences of their IDs, or None if all are."""
        is_new = None if batch.repeats is None else ~batch.repeats
        if not (self.draws_negatives and batch.size):
            return is_new
        is_positive = require_labels(batch).reshape(batch.size, -1)[:, 0] > 0
        return is_positive if is_new is None else is_positive & is_new

    def admitted_mask(self, fids: U64, pull: Pull) -> Bool:
        """Return a mask of the IDs that may have state, because they have an embedding or need no admission."""
        is_admitted = np.ones(len(fids), np.bool_)
        slots = fids >> np.uint64(IDENTITY_BITS)
        masks: dict[str, Bool] = {}
        for slot, table in self.filtered_slots.items():
            key = table + HAS_ROW
            masks[key] = masks.get(key, False) | (slots == slot)

        wanted = {key: fids[mask] for key, mask in masks.items() if mask.any()}
        if wanted:
            for key, has_row in pull(wanted).items():
                is_admitted[masks[key]] = has_row[:, 0] > 0
        return is_admitted

    def without_filtered_rows(self, results: Results, examples: Examples, pull: Pull) -> Results:
        """Return the enrichers' results without the rows of the IDs that still wait for admission."""
        if not self.filtered_features:
            return results
        key_features = {name for enricher, _ in results for name in enricher.key_features}
        names = sorted(key_features & self.filtered_features)
        if not names:
            return results

        fids = np.concatenate([examples.columns[name].fids for name in names])
        distinct, places = examples.lookups.unique(fids)
        is_waiting = ~self.admitted_mask(distinct, pull)[places]
        waiting = dict(zip(names, is_waiting.reshape(len(names), -1), strict=True))
        return [
            (enricher, self._filter_rows(enricher, result, waiting, examples.batch))
            for enricher, result in results
        ]

    def _filter_rows(
        self, enricher: Enricher, result: Enriched, waiting: Mapping[str, Bool], batch: Batch
    ) -> Enriched:
        """Filter one enricher's rows. `waiting` marks, by feature, the examples whose ID is not admitted."""
        assert result.places is not None  # noqa: S101  # Enrichment.run() sets it in training
        has_attributes = isinstance(enricher, AttributeEnricher)

        # The extra entry takes the place -1, which stands for no key.
        is_kept = np.ones(len(result.fids) + 1, np.bool_)
        for owners, places in zip(enricher.key_owners, result.places, strict=False):
            for name in owners:
                is_catalog = has_attributes and name == self.recommended
                if name in waiting and not is_catalog:
                    is_kept[places[waiting[name]]] = False

        # A catalog update is sent only once, so its attributes are stored, and later examples keep them up to date.
        if has_attributes:
            is_kept[result.places[:, batch.is_kind(Kind.CATALOG_UPDATE)]] = True
            is_kept[:-1] |= result.rows[:, 0].view(np.uint32) != 0

        kept = np.flatnonzero(is_kept[:-1])
        return result._replace(
            fids=result.fids[kept],
            rows=result.rows[kept],
            updates=result.updates[kept],
            places=None,
        )


def _embedding_policies(shards: Sequence[ShardSpec]) -> Iterator[tuple[str, SlotPolicy]]:
    """Yield the policy of each slot of the embedding tables, with the name of its table."""
    for table in shards[0].tables if shards else ():
        if not table.is_state_table:
            yield from ((table.name, policy) for policy in table.slots)


def _with_occurrences(lookup: Lookup, batch: Batch, is_new: Bool) -> Lookup:
    """Return the lookup with each ID's number of occurrences in the new examples."""
    new_part = lookup.take(batch, np.flatnonzero(is_new))
    indices = new_part.inverse_index(tuple(lookup.inverse))
    occurrences = np.bincount(indices, minlength=len(lookup.fids))
    return replace(lookup, occurrences=occurrences.astype(np.uint32))


def _covered_us(times_us: I64) -> int:
    """Return the time from the first event to the last, without the longest pause between two of them."""
    pauses_us = np.diff(np.sort(times_us))
    return int(pauses_us.sum() - pauses_us.max(initial=0))
