"""The collisionless embedding table, with its pull, push and training operations.

The rows live in a TableRows (ps.table.rows), and kernels do the work. The kernels that look up IDs take a table's arrays,
row layout and per-slot policies first, and two scratch arrays from scratch(). A *model update* is the set of rows that
changed in one sync epoch, which a seal copies out.
"""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.errors import SpecError
from trilith.base.jit.direct import bypass_dispatch
from trilith.ps.admission import AdmissionFilter
from trilith.ps.kernels import index, pull, push
from trilith.ps.kernels.admit import ADMIT_ALL
from trilith.ps.kernels.initialize import ZEROS
from trilith.ps.kernels.optimize import HYPER_WIDTH, KALMAN
from trilith.ps.optimizers import FtrlProximal
from trilith.ps.status import TableCounter, TableStats
from trilith.ps.table import bulk
from trilith.ps.table.arrays import FLOAT32, UINT8, UINT32, as_fids, scratch
from trilith.ps.table.checks import PushedWidths, check_examples, check_gradients
from trilith.ps.table.examples import NO_KALMAN_STATE, train_kalman, train_single_weight_rows
from trilith.ps.table.kernels.keep import merge_rows
from trilith.ps.table.policies import slot_policies
from trilith.ps.table.rows import TableRows
from trilith.ps.table.sealing import Sealing, export, export_pieces

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import F32, I64, U8, U32, U64, Bool
    from trilith.ps.block.block import TableDelta
    from trilith.ps.dense.spec import DenseSpec
    from trilith.ps.kernels.layout import RowLayout
    from trilith.ps.kernels.policy import SlotPolicies
    from trilith.ps.messages import ExamplePush, RowGradients
    from trilith.ps.optimizers import Optimizer
    from trilith.ps.table.examples import KalmanState
    from trilith.ps.table.rows import Row
    from trilith.ps.table.spec import TableSpec

# A row starts with its feature ID, which takes two 32-bit words.
KEY_WORDS = 2
# A key's slot is in the bits above these.
_SLOT_SHIFT = np.uint64(48)
# With this argument, the pull kernel does not report the kinds of its rows.
NO_KINDS: U8 = np.empty(0, np.uint8)
# The index in `arrays.counters` of each field of TableCounter.
_COUNTERS = {
    "rows_admitted": index.ADMITTED,
    "rows_expired": index.EXPIRED,
    "rows_evicted": index.EVICTED,
    "occurrences_refused": index.REJECTED,
}
# Numba would otherwise inspect about 35 arguments at each call, which takes longer than a small batch.
_pull = bypass_dispatch(pull.pull)
_merge_rows = bypass_dispatch(merge_rows)
_push_existing = bypass_dispatch(push.push_existing)
_push_missing = bypass_dispatch(push.push_missing_rows)


def _flatten_gradients(gradients: RowGradients) -> tuple[F32, U32, U32]:
    """Return the gradients, counts and new occurrences with the types for which the kernels are resolved."""
    grads = np.asarray(gradients.grads, FLOAT32)
    counts = as_kernel_input(np.asarray(gradients.counts, UINT32))
    occurrences = counts
    if gradients.occurrences is not None:
        occurrences = as_kernel_input(np.asarray(gradients.occurrences, UINT32))
    return as_kernel_input(grads).ravel(), counts, occurrences


def _can_use_fast_path(spec: TableSpec, hyper: F32) -> bool:
    """Return whether a table qualifies for the fast path of ps.kernels.logistic. Examples must qualify too."""
    settings = hyper.reshape(-1, HYPER_WIDTH)  # the optimizer's hyperparameters for each policy
    is_uniform = bool((settings == settings[0]).all())
    has_frozen_slot = any(policy.learning_rate == 0 for policy in spec.slots)
    return isinstance(spec.rule, FtrlProximal) and is_uniform and not has_frozen_slot


class Table:
    """An embedding table that maps each feature ID (fid) to its own row. Concurrent use needs a lock.

    The table's clock is the latest event time trained on. A row expires if its ID is not seen within its
    feature's TTL, and is then treated as missing even before its memory is freed.

    seed: Seeds the initial values and the random admission of new IDs.
    with_state: Keep optimizer state.
    one_feature: Treat all 64 bits of a fid as the ID, and apply the policy of slot 0 to every ID.

    The attribute `rows` is the row storage, for callers that run their own kernels on it.
    """

    def __init__(
        self, spec: TableSpec, *, seed: int = 0, with_state: bool = True, one_feature: bool = False
    ) -> None:
        self.spec = spec
        self.pushed_widths = PushedWidths.of(spec)
        self._options = {"seed": seed, "with_state": with_state, "one_feature": one_feature}
        self.admission = AdmissionFilter(
            {policy.slot: policy.admission for policy in spec.slots},
            seed=seed,
            remembered_fids=spec.remembered_fids,
            window_s=spec.admission_window_s,
        )

        policies = slot_policies(spec, seed, self.admission)
        if one_feature:
            for by_slot in (policies.slot_policy, policies.admit_slot_policy):
                by_slot[:] = by_slot[0]
        # The fast path updates all rows of an example side by side, with vector instructions.
        self._can_step_side_by_side = _can_use_fast_path(spec, policies.hyper)
        self.rows = TableRows(spec, policies, with_state=with_state)
        self._sealing = Sealing(self.rows)

        # With this layout, the kernels treat all words from the key to the end of the state as weights. With these
        # policies, the weights of a new or missing row are zeros.
        layout = self.rows.layout
        words = layout.state_at + layout.state_width - KEY_WORDS
        self._whole_layout = layout._replace(weights_at=KEY_WORDS, width=words)
        self._zero_policies = policies._replace(init_kind=ZEROS)

    def __getstate__(self) -> dict[str, Any]:
        """Return the memory in use, for pickle and copy. Raises SealInProgressError during a model update."""
        self._sealing.check_not_sealing()
        return {"spec": self.spec, "options": self._options, "rows": self.rows.memory_views()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        Table.__init__(self, state["spec"], **state["options"])
        self.rows.restore(state["rows"])

    def set_optimizer(self, optimizer: Optimizer) -> None:
        """Change the hyperparameters of later steps. Raises SpecError for another kind of optimizer."""
        if optimizer.kind != self.spec.optimizer.kind:
            raise SpecError(
                f"table {self.spec.name!r} holds the state of {self.spec.optimizer.name}; create a new "
                f"table to use {optimizer.name}"
            )
        spec = replace(self.spec, rule=optimizer)
        # The hyperparameters do not depend on the seed.
        hyper = slot_policies(spec, seed=0, admission=self.admission).hyper
        self.rows.policies.hyper[:] = hyper
        self.spec = self.rows.spec = spec
        self._can_step_side_by_side = _can_use_fast_path(spec, hyper)

    def set_hyperparameters(self, optimizer: Optimizer) -> None:
        """Run later steps of all slots with an optimizer's settings, and leave the spec as it is.

        Raises SpecError for an optimizer with another state.
        """
        spec = self.spec
        has_same_state = optimizer.state_width(spec.width) == spec.state_width
        if optimizer.kind != spec.optimizer.kind or not has_same_state:
            raise SpecError(f"table {spec.name!r} needs the settings of {spec.optimizer.name}")
        self.rows.policies.hyper.reshape(-1, HYPER_WIDTH)[:] = optimizer.hyperparameters()

    def __len__(self) -> int:
        """Return the number of rows in memory, including expired rows that are not yet freed."""
        return len(self.rows)

    def pull(self, fids: U64) -> F32:
        """Return the weights of uint64[n] feature IDs as a new float32[n, width] array, without side effects.

        An ID without a row gets its initial value, or zeros if its feature limits which IDs get a row.
        """
        return self._pull(fids, self.rows.layout, self.rows.policies, NO_KINDS)

    def pull_with_kinds(self, fids: U64) -> tuple[F32, U8]:
        """Return the weights like pull(), and the kind of each row (ps.kernels.pull), uint8[n]."""
        kinds = np.zeros(fids.size, UINT8)  # STORED_ROW
        return self._pull(fids, self.rows.layout, self.rows.policies, kinds), kinds

    def pull_with_state(self, fids: U64) -> F32:
        """Return each row from after its key to the end of its state (ps.kernels.layout). Missing rows are zeros."""
        return self._pull(fids, self._whole_layout, self._zero_policies, NO_KINDS)

    def _pull(self, fids: U64, layout: RowLayout, policies: SlotPolicies, kinds: U8) -> F32:
        """Return the words that are the weights in `layout`."""
        fids = as_fids(fids)
        out = np.empty((fids.size, layout.width), FLOAT32)
        mixed, found = scratch()
        _pull(self.rows.reading, layout, policies, fids, out.ravel(), kinds, mixed, found)
        return out

    def evidence(self, fids: U64) -> F32:
        """Return Optimizer.evidence() for uint64[n] feature IDs as float32[n], with 0 for a missing row."""
        rows = self.rows
        optimizer = self.spec.optimizer
        present = self.contains(fids)
        # Pull one column of the optimizer state as if it were the weights.
        column = rows.layout.state_at + optimizer.evidence_column(self.spec.state_width)
        layout = rows.layout._replace(weights_at=column, width=1)
        state = self._pull(fids[present], layout, rows.policies, NO_KINDS)
        evidence = np.zeros(len(fids), np.float32)
        evidence[present] = optimizer.evidence(state)
        return evidence

    def check(self, gradients: RowGradients, *, now_s: int = 0, with_state: bool = False) -> None:
        """Raise ShapeError or TableFullError if the gradients could not all be applied at event time now_s.

        `with_state` means that each gradient also covers its row's optimizer state (see push()).
        If the table is nearly full, the check assumes that every new feature ID would get a row.
        """
        check_gradients(self.pushed_widths, gradients, with_state=with_state)
        self.check_capacity(gradients.fids, now_s=now_s)

    def check_capacity(self, fids: U64, *, now_s: int = 0) -> None:
        """Raise TableFullError if the IDs may not fit. Expired rows count as free."""
        rows = self.rows
        if rows.counters[index.LIVE] + fids.size > rows.capacity_rows:
            # This raises TableFullError if too few rows have expired.
            rows.excess_rows(fids, max(now_s, rows.clock_s))

    def check_examples(self, examples: ExamplePush, *, now_s: int = 0) -> None:
        """Raise ShapeError or TableFullError if the examples could not be trained on at now_s."""
        check_examples(self.spec, examples)
        self.check_capacity(examples.fids, now_s=now_s)

    def push(self, gradients: RowGradients, *, now_s: int, salt: int = 0) -> tuple[int, int]:
        """Apply one optimizer step per feature ID, adding rows for new IDs that the admission policy accepts.

        Call check() first. Returns the number of rows created and of ID occurrences that were not admitted.

        An ID that waits for admission reads as zeros, so its gradient does not belong to the weights that start at
        other values. The caller has cleared that part if it sets `gradients.row_kinds`. Otherwise this method does.

        If `gradients.grads` is wider than the weights, it was trained on a worker's copy of the rows, and includes
        optimizer state (ps.per_example.working_copy). No optimizer runs then. Each row becomes grads + retention * its
        current value, and `gradients.projections` holds the retentions.

        now_s: The event time in seconds.
        salt: Varies the random admission decisions between calls.
        """
        rows = self.rows
        fids = as_fids(gradients.fids)
        now_s = self._advance_clock(now_s)
        rows.free_capacity_for(fids)
        counters = rows.counters
        admitted_before = counters[index.ADMITTED]
        rejected_before = counters[index.REJECTED]

        has_state = gradients.grads.size > fids.size * self.spec.width
        if has_state and gradients.projections is not None:
            self._merge_trained_rows(fids, gradients, gradients.projections, now_s, salt)
        else:
            self._step_rows(fids, gradients, now_s, salt)

        admitted = counters[index.ADMITTED] - admitted_before
        rejected = counters[index.REJECTED] - rejected_before
        return admitted, rejected

    def _merge_trained_rows(
        self, fids: U64, trained: RowGradients, retentions: F32, now_s: int, salt: int
    ) -> None:
        """Set each admitted row to its offset plus its retention times its current value."""
        rows = self.rows
        # If all retentions are 0, a new row's initial values are discarded, so it can start as zeros. A closed table, which
        # has reached its memory limit, must keep its policies, because they refuse new IDs. With several workers, the first
        # retention nearly always decides.
        needs_policies = rows.is_closed or retentions.item(0) or retentions.any()
        occurrences = trained.counts if trained.occurrences is None else trained.occurrences
        mixed, found = scratch()
        _merge_rows(
            rows.arrays,
            rows.layout,
            rows.admission_policies() if needs_policies else self._zero_policies,
            fids,
            as_kernel_input(trained.grads).ravel(),
            as_kernel_input(occurrences),
            now_s,
            np.uint64(salt),
            rows.epoch,
            as_kernel_input(retentions),
            rows.reserve_replacements(fids.size),
            mixed,
            found,
        )

    def _step_rows(self, fids: U64, gradients: RowGradients, now_s: int, salt: int) -> None:
        """Apply gradients to the rows that exist, and then create and train those of the admitted IDs."""
        grads, counts, occurrences = _flatten_gradients(gradients)
        missing = self._update_existing_rows(fids, grads, counts, occurrences, now_s)
        if not missing.size:
            return

        if gradients.row_kinds is None:
            grads = self._without_gradients_of_zeros(fids, grads, missing)
        rows = self.rows
        _push_missing(
            rows.arrays,
            rows.layout,
            rows.admission_policies(),
            fids,
            grads,
            counts,
            occurrences,
            now_s,
            np.uint64(salt),
            rows.epoch,
            missing,
            missing.size,
            rows.reserve_replacements(missing.size),
        )

    def _without_gradients_of_zeros(self, fids: U64, grads: F32, missing: I64) -> F32:
        """Return flat gradients that are 0 wherever a missing row reads as 0 but would start with another value."""
        initializer = self.spec.initializer
        if initializer.kind == "zeros" or not self.admission.has_policies:
            return grads
        slots = (fids[missing] >> _SLOT_SHIFT).view(np.int64)
        is_filtered = self.rows.policies.admit_slot_policy[slots] != ADMIT_ALL
        cleared = grads.reshape(fids.size, -1).copy()
        cleared[missing[is_filtered], initializer.leading_zeros :] = 0
        return cleared.ravel()

    def update(self, gradients: RowGradients, *, now_s: int) -> None:
        """Apply one optimizer step to each feature ID that has a row, and skip the others.

        Call ps.table.checks.check_gradients() first.
        """
        self._update_existing_rows(
            as_fids(gradients.fids), *_flatten_gradients(gradients), self._advance_clock(now_s)
        )

    def _update_existing_rows(
        self, fids: U64, grads: F32, counts: U32, occurrences: U32, now_s: int
    ) -> I64:
        """Apply gradients to the rows that exist, and return the indices of the other feature IDs."""
        rows = self.rows
        arguments = rows.arrays, rows.layout, rows.policies, fids, grads, counts, occurrences, now_s
        missing = np.empty(fids.size, dtype=np.int64)
        missing_count = _push_existing(*arguments, rows.epoch, *scratch(), missing)
        return missing[:missing_count]

    def train_examples(
        self,
        examples: ExamplePush,
        variable: tuple[DenseSpec, F32, F32],
        kalman_state: KalmanState = NO_KALMAN_STATE,
        *,
        now_s: int,
        salt: int = 0,
    ) -> F32:
        """Train on examples one at a time, and return each prediction before its update, float32[n].

        Call check_examples() first. An example whose prediction is NaN is skipped.

        variable: The dense weights to train, from DenseStore.kernel_args().
        kalman_state: The Kalman optimizer's state.
        """
        now_s = self._advance_clock(now_s)
        self.rows.free_capacity_for(as_fids(examples.fids))
        if self.spec.optimizer.kind == KALMAN:
            return train_kalman(self.rows, examples, variable, kalman_state, now_s=now_s, salt=salt)
        side_by_side = self._can_step_side_by_side and examples.distinct and examples.values is None
        return train_single_weight_rows(
            self.rows, examples, variable, side_by_side=side_by_side, now_s=now_s, salt=salt
        )

    @property
    def clock_s(self) -> int:
        """The table's event time, in seconds."""
        return self.rows.clock_s

    def advance_clock(self, now_s: int) -> None:
        """Advance the table's event time to now_s. Earlier times are ignored."""
        self.rows.advance_clock(now_s)

    def set_clock(self, now_s: int) -> None:
        """Set the table's event time. It may move backward, for example after a rollback.

        Expired rows that were not yet freed may become visible again.
        """
        self.rows.set_clock(now_s)

    def _advance_clock(self, now_s: int) -> int:
        """Advance the table and its admission filter to a push's time, and return the resulting clock."""
        rows = self.rows
        if now_s > rows.counters[index.CLOCK_S]:
            rows.set_clock(now_s)
        clock_s = rows.counters[index.CLOCK_S]
        self.admission.advance_clock(clock_s)
        self.admission.grow(rows.counters[index.REJECTED])
        return clock_s

    def grow_filter(self) -> None:
        """Let the admission filter grow with the occurrences that it has rejected. Call this before a push."""
        self.admission.grow(self.rows.counters[index.REJECTED])

    def expire(self, *, now_s: int, budget_rows: int) -> int:
        """Scan up to budget_rows rows, free those that have expired by now_s, and return their number.

        This only reclaims memory, because expired rows are already treated as missing.
        """
        self.rows.advance_clock(now_s)
        return self.rows.expire(budget_rows)

    def count_expired(self, *, now_s: int) -> int:
        """Count the rows that have expired by now_s but are not yet freed."""
        return self.rows.count_expired(max(now_s, self.rows.clock_s))

    def contains(self, fids: U64) -> Bool:
        """Return a mask of the feature IDs that have an unexpired row."""
        return self.rows.contains(fids, self.rows.clock_s)

    def drain_removals(self) -> U64:
        """Return the IDs that were removed since the last call. Use this only if the table publishes no model updates."""
        return self.rows.drain_removals()

    def inspect(self, fid: int) -> Row | None:
        """Return a copy of a feature ID's row, or None if it is missing or expired."""
        return self.rows.inspect(fid)

    def begin_seal(self) -> None:
        """Start a model update by freezing the rows changed since the last one. Raises SealInProgressError.

        This only scans a bitmap. gather() copies the rows while training continues, and finish_seal() returns
        them.
        """
        self._sealing.begin()

    def gather(self, budget_rows: int) -> bool:
        """Copy up to budget_rows changed rows after begin_seal(). Return whether all are copied."""
        return self._sealing.gather(budget_rows)

    @property
    def pending_rows(self) -> int:
        """The number of changed rows that gather() has yet to copy."""
        return self._sealing.pending_rows

    def finish_seal(self) -> TableDelta:
        """Finish the model update and return its changed rows. Call this after gather() has returned True.

        Raises SealInProgressError if rows remain to be copied, or if begin_seal() was not called.
        """
        return self._sealing.finish()

    def prepare_seal(self) -> None:
        """Preallocate the buffer for the rows of the next model update. Training may run concurrently."""
        self._sealing.prepare()

    def seal(self) -> TableDelta:
        """Return the rows changed since the last model update, and reset the change tracking.

        Raises SealInProgressError if begin_seal() has already started a model update.
        """
        self.begin_seal()
        self.gather(self.pending_rows)
        return self.finish_seal()

    def export(self, *, with_overdue: bool = False) -> TableDelta:
        """Return a copy of all unexpired rows as they are now, without affecting change tracking.

        with_overdue: Also include expired rows that are not yet freed, because a rollback can revive them.
        """
        return export(self.rows, with_overdue=with_overdue)

    def export_pieces(self) -> Iterator[TableDelta]:
        """Yield copies of all rows in pieces. A row that changes between two pieces may be missed.

        Each piece lists the unpublished removals, so that a reader never has more rows than this table.
        """
        return export_pieces(self.rows)

    def apply(self, change: TableDelta) -> None:
        """Apply changes that were copied from another table: first removals, then full rows.

        Raises ShapeError, and changes nothing, if the row shapes differ.
        """
        bulk.apply_delta(self.rows, change)

    def check_delta_shape(self, change: TableDelta) -> None:
        """Raise ShapeError if a delta does not match this table's row shape."""
        bulk.check_delta(self.rows, change)

    def load(self, change: TableDelta, *, fresh: bool = False) -> None:
        """Load rows without marking them as changed, so that the next model update does not resend them.

        fresh: The caller guarantees that the feature IDs are unique and new, which makes loading faster.
        Raises SealInProgressError or ShapeError before any change, and TableFullError before writing any row.
        """
        self._sealing.check_not_sealing()
        bulk.load_delta(self.rows, change, fresh=fresh)

    def reserve_rows(self, rows: int) -> None:
        """Size an empty table's index for this many rows. This has no effect on a non-empty table."""
        self.rows.reserve_rows(rows)

    def clear_changes(self) -> None:
        """Clear the record of which rows changed since the last model update. Raises SealInProgressError."""
        self._sealing.clear_changes()

    def counter(self) -> TableCounter:
        """Return the table's counters of admitted, expired and evicted rows, and of rejected occurrences."""
        return TableCounter(
            **{name: int(self.rows.arrays.counters[at]) for name, at in _COUNTERS.items()}
        )

    def restore_counters(self, counter: TableCounter) -> None:
        """Overwrite the table's counters of admitted, expired and evicted rows with saved values."""
        for name, at in _COUNTERS.items():
            self.rows.arrays.counters[at] = getattr(counter, name)

    def upsert(self, fids: U64, weights: F32, state: F32, last_seen_s: U32) -> None:
        """Insert or overwrite full rows: weights float32[n, width] and state float32[n, state_width].

        Raises ShapeError or TableFullError, and then changes nothing.
        """
        bulk.upsert(self.rows, fids, weights, state, last_seen_s)

    def remove(self, fids: U64) -> int:
        """Free the rows of these feature IDs, expired or not, and return the number freed.

        The next model update includes the removals, unless this table belongs to a serving replica.
        """
        return self.rows.remove(fids)

    def stats(self) -> TableStats:
        """Return the table's counters and memory use."""
        return TableStats(
            rows=len(self.rows), allocated_bytes=self.allocated_bytes, **asdict(self.counter())
        )

    @property
    def allocated_bytes(self) -> int:
        """The bytes used by all rows ever allocated, the index, the change bitmaps and the admission filter."""
        return self.rows.allocated_bytes + self.admission.allocated_bytes
