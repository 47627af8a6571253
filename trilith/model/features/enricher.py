"""Enrichers fill in stateful features, such as histories and counts, in training and serving (docs/design/state.md#merge-rules)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.model.features.feature import FidFeature
from trilith.model.features.lookup import LookupBuilder
from trilith.model.fids import is_anonymous
from trilith.model.kernels.counters import slate_offsets

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F32, F64, I64, U64, Bool
    from trilith.model.batch import Batch, FidColumn
    from trilith.model.columns.arrow import Column
    from trilith.model.features.feature import Feature
    from trilith.model.features.rows import InputRows
    from trilith.ps.merge_rules import MergeRule

    # Reads rows by table and key, into new arrays. A missing row reads as zeros.
    Pull = Callable[[Mapping[str, U64]], Mapping[str, F32]]


class Keys(NamedTuple):
    """The keys of the state table rows that a batch needs.

    fids: The unique keys, uint64[u].
    places: int64[k, n], the index in `fids` of each example's k keys, or -1 for no key.
    """

    fids: U64
    places: I64


class Enriched(NamedTuple):
    """A batch's changes to the table behind a stateful feature, such as a history or a count.

    rows: The updated rows of `fids`. An enricher whose merge rule is idempotent may return the old rows instead.
    updates: The change to each row. A row or update counts as empty if its first 32-bit word is 0.
    event_ts_us: The shards' event-time clock advances at least to this time.
    places: As in Keys, for `fids`. An enricher sets it only if it adds keys, and otherwise training does.
    """

    fids: U64
    rows: F32
    updates: F32
    event_ts_us: int = 0
    places: I64 | None = None


class ChangedColumns(dict[str, "FidColumn"]):
    """The columns that enrichers have replaced. Indexing with any other name reads the batch's column."""

    def __init__(self, original: Mapping[str, FidColumn]) -> None:
        self._original = original

    def __missing__(self, name: str) -> FidColumn:
        return self._original[name]


@dataclass(slots=True)
class Examples:
    """A batch whose stateful features are being filled in. Write to `columns` and `writable_dense()`.

    slates: The index at which each slate begins, and the end of the last. None means one slate.
    ticks: The time bucket of each example in training, or None in serving.
    now_us: In serving, the event time at which state is read.
    views: A mask of the impressions, as opposed to later user actions. None means all examples.
    stores: A mask of the examples whose attributes are stored. None means all examples.
    outside: A mask of the records that belong to no impression, such as a purchase that a feed did not cause.
    numbers: The values of the numeric columns whose per-ID averages are tracked, if there are any.
    needs_inputs: False if the batch only updates state and is not used for training.
    is_scratch: Whether enrichers may write to `batch.dense` in place. If so, the columns to fill in are uninitialized.
    variables: The model's dense variables, if an enricher `needs_dense_variables`.
    awaits_labels: Whether numeric labels arrive later, in separate records. Until then, a record's label is NaN.
    """

    batch: Batch
    lookups: LookupBuilder = field(default_factory=lambda: LookupBuilder({}))
    slates: I64 | None = None
    ticks: I64 | None = None
    now_us: int = 0
    views: Bool | None = None
    stores: Bool | None = None
    outside: Bool | None = None
    numbers: F64 | None = None
    needs_inputs: bool = True
    is_scratch: bool = False
    variables: Mapping[str, F32] = field(default_factory=dict)
    awaits_labels: bool = False
    columns: ChangedColumns = field(init=False)
    dense: F32 = field(init=False)

    def __post_init__(self) -> None:
        self.columns = ChangedColumns(self.batch.columns)
        self.dense = self.batch.dense

    @classmethod
    def for_training(cls, batch: Batch, groups: I64 | U64, **options: Any) -> Examples:
        """Wrap a training batch that is in stream order. `groups` identifies the slate of each example."""
        slates = np.empty(batch.size + 1, np.int64)
        ticks = np.empty(batch.size, np.int64)
        # Use one kernel call, because a series of NumPy calls would release the GIL and wait for it after each one.
        count = slate_offsets(groups.view(np.uint64), batch.event_ts_us, slates, ticks)
        return cls(batch, slates=slates[:count], ticks=ticks, **options)

    def mask_to_store(self, given: Bool) -> Bool:
        """Return a mask of the examples whose attribute value is stored. `given` marks the examples with a value."""
        return given if self.stores is None else given & self.stores

    def writable_dense(self) -> F32:
        """Return the dense inputs for writing. The first call copies them."""
        if self.dense is self.batch.dense and not self.is_scratch:
            self.dense = self.dense.copy()
        return self.dense

    def keys(self, keys: Sequence[tuple[str, np.uint64]]) -> Keys:
        """Return the state table keys for the given features' IDs, except missing and placeholder IDs.

        keys: Pairs of a feature name and a 48-bit salt. Different salts give one ID separate rows.
        """
        ids = [self.columns[name].fids for name, _ in keys]
        salted = [fids ^ salt for fids, (_, salt) in zip(ids, keys, strict=True)]
        fids, places = self.lookups.unique(np.concatenate(salted))
        places[is_anonymous(np.concatenate(ids))] = -1
        return Keys(fids, places.reshape(len(keys), -1))

    def to_batch(self) -> Batch:
        """Return the batch with the filled-in feature values."""
        return replace(self.batch, columns=self.batch.columns_with(self.columns), dense=self.dense)


class Enricher(ABC):
    """The base class for filling in stateful features, such as histories or counts, from a state table.

    table, width: The name of the state table, which starts with "@", and the number of words per row.
    features, key_features: The features to fill in, and the features whose IDs form the table's keys.
    expires: Whether rows have a TTL, which each read during training renews.
    """

    if TYPE_CHECKING:

        @property
        def table(self) -> str: ...
        @property
        def rule(self) -> MergeRule: ...
        @property
        def width(self) -> int: ...
        @property
        def features(self) -> Sequence[Feature]: ...
        @property
        def key_features(self) -> Sequence[str]: ...
        @property
        def expires(self) -> bool: ...

    @property
    def needs_dense_variables(self) -> bool:
        """Whether training must pass the model's dense variables in Examples."""
        return False

    @property
    def salted_keys(self) -> Sequence[tuple[str, np.uint64]]:
        """The (feature name, salt) pairs passed to Examples.keys(). Deletion uses the salts to find an ID's rows."""
        return ()

    @property
    def key_owners(self) -> Sequence[tuple[str, ...]]:
        """For each row of Enriched.places, the ID features that its keys belong to. Further rows belong to none."""
        return [(name,) for name, _ in self.salted_keys]

    @property
    def id_columns(self) -> tuple[str, ...]:
        """The names of the categorical features that this enricher fills in."""
        return tuple(feature.name for feature in self.features if isinstance(feature, FidFeature))

    @property
    def served_column_names(self) -> tuple[str, ...]:
        """The names of the impression log columns that hold the feature values used in serving."""
        return tuple(map(served_column_name, self.features))

    @abstractmethod
    def keys(self, examples: Examples) -> Keys:
        """Return the keys of the state table rows that the examples need."""

    @abstractmethod
    def fill(self, examples: Examples, keys: Keys, rows: F32, pull: Pull) -> Enriched | None:
        """Fill in each example's features as of just before it was shown, and return the state updates.

        `rows` holds the stored state for `keys` and may be modified. Call `pull` only to fetch further keys
        that depend on those rows. The result is ignored in serving.
        """

    @abstractmethod
    def logged_columns(self, batch: Batch) -> Mapping[str, Column]:
        """Return the filled-in values of a batch as columns for the impression log."""

    @abstractmethod
    def with_served_values(self, batch: Batch, rows: InputRows) -> Batch:
        """Return the batch with the feature values logged at serving time, and defaults for missing values."""


class Enrichment:
    """A pipeline that runs enrichers in order, and combines their table reads into as few pulls as possible."""

    def __init__(self, enrichers: Sequence[Enricher]) -> None:
        # In each step (enricher, due), run() pulls the rows of all `due` enrichers at once, and then runs `enricher`.
        self._steps: list[tuple[Enricher, list[Enricher]]] = [
            (enricher, []) for enricher in enrichers
        ]

        # An enricher's rows are pulled at the first step at which all its key features are filled in. For example,
        # step 0 pulls both attributes and histories, unless a history is keyed by an attribute.
        # `ready_at` has that first step for each feature that an earlier enricher fills in.
        ready_at: dict[str, int] = {}
        for step, enricher in enumerate(enrichers):
            pull_step = max((ready_at.get(name, 0) for name in enricher.key_features), default=0)
            _, due = self._steps[pull_step]
            due.append(enricher)
            ready_at |= {feature.name: step + 1 for feature in enricher.features}

    def run(self, examples: Examples, pull: Pull) -> list[tuple[Enricher, Enriched]]:
        """Fill in the stateful features of the examples, and return each enricher's state updates."""
        keys: dict[str, Keys] = {}
        rows: dict[str, F32] = {}
        results = []
        for enricher, due in self._steps:
            if due:
                wanted = {}
                for due_enricher in due:
                    due_keys = keys[due_enricher.table] = due_enricher.keys(examples)
                    wanted[due_enricher.table] = due_keys.fids
                rows.update(pull(wanted))

            enriched = enricher.fill(examples, keys[enricher.table], rows[enricher.table], pull)
            if enriched is None:
                continue
            if enriched.places is None and examples.ticks is not None:
                enriched = enriched._replace(places=keys[enricher.table].places)
            results.append((enricher, enriched))
        return results


def served_column_name(feature: Feature) -> str:
    """Return the name of the impression log column that holds a feature's value at serving time."""
    return f"{feature.name} as served"
