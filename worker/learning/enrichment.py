"""Deduplicate each training batch, fill in its stateful features, and attach its state updates (docs/design/state.md#merge-rules).

The enrichers run on `seen` (CountedExamples), a batch's records that read or update state. Their results are then
copied to the training examples. `seen.learned[i]` is the row in `seen` of training example i, or -1 if it has none.
`seen.learned` is None if both have the same rows. `arrivals` is set only in a replay with delayed labels, which needs
the features of all records in `seen` (`needs_all`), because it predicts them when they are shown.

Each state update is collected twice: in `updates` for the push, and in `pending` for later batches that read the same
rows before the push is acknowledged.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.model.assembly.assemble import concat_batches, select_rows
from trilith.model.batch import Batch
from trilith.model.features.attributes import AttributeEnricher
from trilith.model.features.enricher import Enrichment, Examples
from trilith.model.features.lookup import LookupBuilder
from trilith.model.features.rows import InputRows
from trilith.model.record_kinds import Effect
from trilith.ps.messages import StateUpdate
from trilith.worker.learning.learners import PendingUpdate, Ready
from trilith.worker.learning.step import BatchState, id_string_updates
from trilith.worker.outcomes import Outcome

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64, U64
    from trilith.model.batch import IdTexts
    from trilith.worker.learning.delayed_labels import DelayedLabels
    from trilith.worker.learning.step_runner import BatchStep, StepContext
    from trilith.worker.stream.counted import CountedExamples
    from trilith.worker.stream.preparation import PreparedBatch
    from trilith.worker.stream.state_records import CatalogUpdates

# An attribute may be written once and then only read, so a full table would take it for unused. Renewing it in every
# batch would send it to the shards and replicas each time.
_BATCHES_PER_RENEWAL = 16
NOT_SERVED = (
    "its served features are missing, because the store's folder `waiting` was deleted or the job's "
    "features changed while its label was waiting"
)


def supervised_steps(context: StepContext) -> list[BatchStep]:
    """Return the enrichment as the only step, or no step if the job has no state, deduplication or label delay."""
    if context.enrichers or context.drops_duplicates or context.waiting is not None:
        return [EnrichmentStep(context)]
    return []


class EnrichmentStep:
    """The step that drops duplicate events and fills in stateful features.

    State reads include this worker's unacknowledged updates, so pipelining does not change feature values.
    """

    def __init__(self, context: StepContext) -> None:
        enrichers = context.enrichers
        waiting = context.waiting
        self._client = context.client.clone()
        self._enrichers = enrichers
        self._enrichment = Enrichment(enrichers)
        self._changes_ids = any(enricher.id_columns for enricher in enrichers)
        self._lookups = LookupBuilder(context.layout.tables)
        self._needs_lookups = context.needs_lookups
        self._in_flight = context.in_flight
        self._id_rules = context.id_rules
        self._evicts = context.evicts
        self._stages = context.stages

        self._delayed: DelayedLabels | None = None
        if waiting is not None:
            from trilith.worker.learning import delayed_labels

            self._delayed = delayed_labels.DelayedLabels(
                context.model, context.client, context.layout, enrichers, waiting
            )

    def __call__(self, ready: Ready) -> Ready:
        """Return a batch without its duplicates, and with its stateful features and state updates."""
        prepared = ready.prepared
        keys = ready.prepared.keys
        # `ready.lookups` and `ready.flat` list the batch's IDs, so they are invalid once IDs or examples change.
        are_lookups_stale = self._changes_ids

        # Drop duplicates first, so that the enrichers read state only for the remaining examples.
        if keys is not None and len(keys.fids):
            is_duplicate = keys.duplicate_mask(self._pull_state_rows)
            if is_duplicate is not None:
                prepared = drop_examples(prepared, keys.places[is_duplicate], Outcome.DUPLICATE)
                prepared = replace(prepared, repeated=int(is_duplicate.sum()))
                keys = keys.subset(np.flatnonzero(~is_duplicate))
                are_lookups_stale = True
        updates = {} if keys is None else keys.state_updates()
        pending = [PendingUpdate(table, update) for table, update in updates.items()]

        # In a replay with delayed labels, drop the labels whose examples have no saved features.
        if self._delayed is not None and prepared.arrivals is not None:
            dropped, lost = self._delayed.find_unmatched_labels(prepared, prepared.arrivals)
            if len(dropped) or len(lost):
                prepared = _drop_labels(prepared, dropped, lost)
                are_lookups_stale = True

        if self._enrichers or prepared.arrivals is not None or prepared.seen is not None:
            prepared, state = self._fill_in_features(prepared, updates, pending)
        else:
            state = BatchState(updates)

        if are_lookups_stale:
            lookups = self._lookups.build(prepared.batch) if self._needs_lookups else {}
            return Ready(prepared, lookups, state, flat=None, pending=pending)
        return Ready(prepared, ready.lookups, state, ready.flat, pending=pending)

    def _fill_in_features(
        self, prepared: PreparedBatch, updates: dict[str, StateUpdate], pending: list[PendingUpdate]
    ) -> tuple[PreparedBatch, BatchState]:
        """Return the batch with its stateful features, and the state to push. Extends `updates` and `pending`."""
        batch = prepared.batch
        seen = prepared.seen
        arrivals = prepared.arrivals
        # This becomes the records of `seen` with their stateful features, while `batch` has the training examples.
        enriched = batch
        state = BatchState(updates)

        if seen is not None and seen.batch.size:
            needs_all = arrivals is not None
            examples, event_ts_us = self._enrich(seen, updates, pending, needs_all=needs_all)
            batch = _copy_stateful_features(batch, examples, seen.learned)
            # If the worker lags (`is_late`), the stored state may include later events, so no record may use it.
            enriched = seen.batch if seen.is_late else examples.to_batch()
            if prepared.updates is not None:
                updates |= _new_item_updates(prepared.updates, prepared.batch.names, seen.batch)
                latest_update_us = int(prepared.updates.counted.batch.event_ts_us.max())
                event_ts_us = max(event_ts_us, latest_update_us)
            state = BatchState(updates, event_ts_us, survives_drop=True)

        # If the values that an example was served with are known, they replace the current ones.
        if self._delayed is not None and arrivals is not None:
            self._delayed.record_predictions(arrivals, seen, enriched)
            batch = self._delayed.with_served_values(prepared, arrivals, batch)
        records = InputRows(prepared.records.columns, batch.event_ts_us)
        for enricher in self._enrichers:
            batch = enricher.with_served_values(batch, records)

        seen = seen._replace(batch=enriched) if seen and seen.batch.size else None
        return replace(prepared, batch=batch, seen=seen), state

    def _enrich(
        self,
        seen: CountedExamples,
        updates: dict[str, StateUpdate],
        pending: list[PendingUpdate],
        *,
        needs_all: bool,
    ) -> tuple[Examples, int]:
        """Fill in stateful features and collect their updates. Return the examples and the latest event time."""
        needs_variables = any(enricher.needs_dense_variables for enricher in self._enrichers)
        batch = seen.batch
        # Plain examples need no masks, because each one counts a view and stores its attributes.
        is_plain = batch.kinds is None and not seen.has_drawn_negatives
        # The feature values are needed only if some example uses them. Otherwise the records just update state.
        needs_inputs = needs_all or seen.learned is None or bool((seen.learned >= 0).any())
        examples = Examples.for_training(
            batch,
            seen.groups,
            lookups=self._lookups,
            views=None if is_plain else batch.has_effect(Effect.COUNTS_VIEW),
            stores=None if is_plain else seen.stores_attributes,
            outside=None if batch.impressions is None else ~batch.has_effect(Effect.IS_IMPRESSION),
            numbers=seen.numbers,
            needs_inputs=needs_inputs,
            awaits_labels=needs_all,
        )

        pull = partial(self._pull_with_variables, examples) if needs_variables else None
        results = self._enrichment.run(examples, pull or self._pull_state_rows)
        admitted = self._id_rules.without_filtered_rows(results, examples, self._client.pull)
        protects_reads = self._evicts and _is_renewing_batch(batch)
        for enricher, result in admitted:
            # A row is empty if its first word is 0. An empty update still renews a stored row, which keeps it from
            # expiring or being evicted.
            first_words = result.updates[:, 0].view(np.uint32)
            if enricher.expires or (protects_reads and isinstance(enricher, AttributeEnricher)):
                first_words = first_words | result.rows[:, 0].view(np.uint32)
            pushed = np.flatnonzero(first_words)
            update = StateUpdate(result.fids[pushed], result.updates.take(pushed, axis=0))
            updates[enricher.table] = update

            # Later batches must see this update, so they merge it into the rows that they pull. With local shards, they
            # cannot tell whether those rows have it. If applying it twice does harm, they use the rows computed here.
            # Those lack any later events of other workers, but only a worker without others pipelines local shards.
            if self._client.is_remote or enricher.rule.is_idempotent:
                pending.append(PendingUpdate(enricher.table, update, enricher.rule))
            else:
                new_rows = StateUpdate(result.fids, result.rows)
                pending.append(PendingUpdate(enricher.table, new_rows, rule=None))

        times_us = [result.event_ts_us for _, result in results]
        return examples, max(times_us or [int(seen.batch.event_ts_us.max())])

    def _pull_state_rows(self, wanted: Mapping[str, U64]) -> dict[str, F32]:
        """Pull state rows from the shards, and apply this worker's unacknowledged updates to them."""
        with self._stages.measure("pull"):
            rows = self._client.pull(wanted)
        return self._with_pending_updates(wanted, rows)

    def _pull_with_variables(self, examples: Examples, wanted: Mapping[str, U64]) -> dict[str, F32]:
        """Pull state rows. The first pull of a batch also fetches the small dense variables for its examples."""
        if examples.variables:
            return self._pull_state_rows(wanted)
        with self._stages.measure("pull"):
            pulled = self._client.begin_pull(wanted, dense="small").result()
        examples.variables = pulled.dense
        return self._with_pending_updates(wanted, dict(pulled.rows))

    def _with_pending_updates(
        self, wanted: Mapping[str, U64], pulled: dict[str, F32]
    ) -> dict[str, F32]:
        for batch in self._in_flight:
            for pending in batch.pending:
                if pending.table in wanted:
                    pending.apply_to(wanted[pending.table], pulled[pending.table])
        return pulled


def _is_renewing_batch(batch: Batch) -> bool:
    """Return whether a batch renews the attributes that it reads. The choice depends only on its stream offset."""
    first_offset = batch.spans[0].begin if batch.spans else 0
    return xxh3_64_intdigest(b"%d" % first_offset) % _BATCHES_PER_RENEWAL == 0


def _new_item_updates(
    updates: CatalogUpdates, trained: IdTexts | None, seen: Batch
) -> dict[str, StateUpdate]:
    """Return the state updates that create embeddings for the items of catalog updates, and store their names.

    trained: The names in the training examples. The result must store them too, because it overwrites the name
        updates that the training step adds to the same push.
    seen: The examples and the catalog updates, which give each name its latest event time.
    """
    if updates.names is None:
        return {}
    renewals = {table: StateUpdate.for_ttl_renewal(fids) for table, fids in updates.items.items()}

    all_names = [updates.names] if trained is None else [updates.names, trained]
    fids, first = np.unique(np.concatenate([names.fids for names in all_names]), return_index=True)
    texts = np.concatenate([names.texts for names in all_names])
    distinct_names = updates.names._replace(fids=fids, texts=texts[first])
    return renewals | id_string_updates(replace(seen, names=distinct_names))


def _copy_stateful_features(batch: Batch, examples: Examples, rows: I64 | None) -> Batch:
    """Copy stateful feature values into the training batch. `rows` maps its examples to rows of `examples`."""
    if rows is None:
        return replace(
            batch, columns=examples.batch.columns_with(examples.columns), dense=examples.dense
        )

    source = examples.batch
    filled = Batch(source.size, examples.columns, examples.dense, source.event_ts_us)
    if (rows < 0).any():
        # An example that maps to -1 keeps the feature values that it came with. The current state could leak its label.
        # So append the original examples, and point each -1 to the example's own row among them.
        rows = np.where(rows < 0, source.size + np.arange(batch.size), rows)
        original = Batch(batch.size, batch.columns, batch.dense, batch.event_ts_us)
        filled = concat_batches([filled, original])
    filled = select_rows(filled, rows)
    return replace(batch, columns=batch.columns_with(filled.columns), dense=filled.dense)


def _drop_labels(prepared: PreparedBatch, dropped: I64, lost: I64) -> PreparedBatch:
    """Remove the labels that DelayedLabels.find_unmatched_labels() found. Report the `lost` ones as invalid records."""
    records = prepared.records
    rows = np.flatnonzero(np.isin(records.places, lost)).tolist()
    invalid_records = records.reject(dict.fromkeys(rows, NOT_SERVED)).invalid_records
    kept = drop_examples(prepared, np.append(dropped, lost), Outcome.SKIPPED)
    return replace(kept, records=replace(kept.records, invalid_records=invalid_records))


def drop_examples(prepared: PreparedBatch, places: I64, outcome: Outcome) -> PreparedBatch:
    """Remove the examples of the records at these stream positions. Keep the old examples that train.replay added."""
    if (seen := prepared.seen) is not None:
        seen = seen.select(np.flatnonzero(~np.isin(seen.places, places)))
    rows = np.flatnonzero(~np.isin(prepared.records.places, places))
    # Some of these records may have lost their examples already, for example to sampling.
    records = prepared.records.with_outcome(outcome, places)
    return replace(prepared, records=records, seen=seen).select_examples(rows, outcome)
