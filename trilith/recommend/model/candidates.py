"""The candidates of some requests, and the interface of the sources that propose and describe them.

Items are given as identities, which are the low 48 bits of their feature IDs.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import numpy as np

from trilith.model.batch import FidColumn
from trilith.model.features.entries import fids_to_values
from trilith.model.fids import IDENTITY_BITS
from trilith.recommend.model.kernels.candidates import add_candidates, number_distinct
from trilith.recommend.model.requests import matching_key_indices

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.model.batch import Batch
    from trilith.model.features.enricher import Pull
    from trilith.ps.messages import StateUpdate
    from trilith.recommend.model.exposure import Outcomes
    from trilith.recommend.model.requests import Requests
    from trilith.recommend.model.tables import RecommenderState

# Starts the stored name of a regression input that holds the value of a numeric attribute.
NUMBER_INPUT_PREFIX = "value of "
# As the `limit` of CandidatePool.add(), this bars the offered items from the pool.
_EXCLUDE = -1


class Events(NamedTuple):
    """A batch as the sources see it. Its labels are the events' weights, which are positive if they count.

    distinct, places: The identities of its items, and each example's index among them.
    counts: The rows of those items in the @items table, with the batch counted.
    """

    batch: Batch
    distinct: I64
    places: I64
    counts: F64

    @property
    def last_example_indices(self) -> I64:
        """The index of each distinct item's last example, which has its current attributes."""
        indices = np.empty(len(self.distinct), np.int64)
        indices[self.places] = np.arange(len(self.places))
        return indices


class AttributeValues(NamedTuple):
    """The distinct values of m items, as identities. Those of attribute a of item i begin at offsets[a * m + i]."""

    values: I64
    offsets: I64

    @classmethod
    def from_columns(cls, columns: Sequence[FidColumn]) -> AttributeValues:
        joined = FidColumn.concatenate([FidColumn.empty(0), *columns])
        return cls(fids_to_values(joined.fids), np.asarray(joined.offsets))


def hash_set_size(entries: int) -> int:
    """Return the number of cells, a power of two, of a hash set that these entries fill at most by half."""
    return 1 << (2 * entries - 1).bit_length()


def distinct_ids(ids: I64) -> tuple[I64, I64]:
    """Return the distinct IDs in order of first occurrence, and each ID's index among them. Negative IDs get -1."""
    size = hash_set_size(ids.size)
    distinct = np.empty(ids.size, np.int64)
    places = np.empty(ids.shape, np.int64)
    scratch_keys = np.zeros(size, np.int64)
    scratch_numbers = np.empty(size, np.int32)
    count = number_distinct(ids.ravel(), scratch_keys, scratch_numbers, distinct, places.ravel())
    return distinct[:count], places


class CandidatePool:
    """The distinct candidates that the sources have proposed so far for r requests.

    items: Identities, int64[r, most], padded with -1. counts: How many of them each request has.
    keys, numbers: A hash table for each request, which maps an item to its column in `items`.
    """

    def __init__(self, requests: int, most: int, excluded: I64) -> None:
        """Create an empty pool that never takes the `excluded` items (int64[r, e], or -1)."""
        size = hash_set_size(most + excluded.shape[1])
        self.keys = np.zeros(requests * size, np.int64)
        self.numbers = np.empty(requests * size, np.int32)
        self.items = np.empty((requests, most), np.int64)
        self.counts = np.zeros(requests, np.int64)
        self.items.fill(-1)
        self.add(excluded, limit=_EXCLUDE)

    def add(self, offered: I64, limit: int) -> I64:
        """Add the first `limit` of each request's offered items (int64[r or 1, k], or -1) that are not excluded.

        Returns the number that each offered item has in the pool, or -1.
        A `limit` of -1 excludes the offered items instead.
        """
        numbers = np.empty((len(self.counts), offered.shape[1]), np.int64)
        offered = np.ascontiguousarray(offered, np.int64)
        add_candidates(self.keys, self.numbers, self.items, self.counts, offered, limit, numbers)
        return numbers


class Candidates(NamedTuple):
    """The n final candidates of r requests, ordered by request.

    items: Their identities.
    requests: The request of each candidate.
    cells: Each candidate's index in the flattened pool.
    offsets: Where each request's candidates begin, int64[r + 1].
    distinct, places: The distinct identities, and each candidate's index among them.
    counts: The distinct items' rows of the @items table.
    totals: That table's row for all items together.
    events: The total weight of each candidate's events.
    values: The distinct items' categorical and multi-valued attributes.
    outcomes: In a feed, the distinct items' views and clicks, followed by those of all items.
    """

    items: I64
    requests: I64
    cells: I64
    offsets: I64
    distinct: I64
    places: I64
    counts: F64
    totals: F64
    events: F64
    values: AttributeValues
    outcomes: Outcomes | None = None

    def find(self, requests: I64, items: I64) -> tuple[I64, I64]:
        """Return index arrays (i, j) such that the pair of requests[i] and items[i] is candidate j."""
        # A key has the request's index in the bits above the item's identity.
        candidate_keys = self.requests << IDENTITY_BITS | self.items
        wanted_keys = requests << IDENTITY_BITS | items
        return matching_key_indices(candidate_keys, wanted_keys)

    def own_counts(self, requests: Requests) -> I64:
        """Return the number of events that each candidate has in the history of its request."""
        owners, ages = np.nonzero(requests.items >= 0)
        entries, candidates = self.find(owners, requests.items[owners, ages])
        counts = np.zeros(len(self.items), np.int64)
        counts[candidates] = requests.counts[owners[entries], ages[entries]]
        return counts


class RankerInput(NamedTuple):
    """An input of the ranker, which gets (log2(value + floor) - middle) / scale. Values are not negative.

    is_optional: Whether only some jobs have it. Its weights start at 0, so adding it changes no score at first.
    predicts_clicks: Whether a feed's click model reads it too. If the list of those inputs changes, the values that
        earlier impressions have logged become unusable.
    """

    name: str
    floor: float
    middle: float
    scale: float
    is_optional: bool = False
    predicts_clicks: bool = True


class ClickInput(NamedTuple):
    """An input of a feed's click model, with its weight in the log odds before any training."""

    name: str
    weight: float = 0.0


class SourceSupport(NamedTuple):
    """A source's evidence for each candidate. The strongest source gives a candidate's reason.

    strength: float32[n], roughly the probability that the candidate is next.
    causes: The place in the history of the item that led to each candidate, if the reason names one.
    likeness: How alike each candidate and the user's items are, if that does not follow from `strength`.
    """

    strength: F32
    causes: I64 | None = None
    likeness: F32 | None = None


class CandidateSource(ABC):
    """A source of candidates and of ranker inputs. List a new subclass in recommend.model.sources.SOURCES.

    inputs: What the source tells the ranker about every candidate, whichever source proposed it. A feed's click
        model reads them too, and also `click_inputs`. A source has one of the two, or else is left out of its job.
    name: The value by which impressions credit the source.
    reason: The reason for an item that this source supports most. {} stands for the item that led to it.
    relates_items: Whether the source finds items that are like the user's, as `similar` needs.
    """

    inputs: tuple[RankerInput, ...]
    click_inputs: tuple[ClickInput, ...] = ()
    name: ClassVar[str]
    reason: ClassVar[str]
    relates_items: ClassVar[bool] = False

    def __init__(self, state: RecommenderState) -> None:
        self.state = state

    def state_updates(self, events: Events, pull: Pull) -> Mapping[str, StateUpdate]:
        """Return the entries that a batch of events adds to the rows that only this source reads."""
        del events, pull
        return {}

    def global_keys(self) -> Iterable[tuple[str, U64]]:
        """Return the tables and keys that the source reads for every batch, so that a worker can prefetch them."""
        return ()

    def request_keys(self, requests: Requests, pull: Pull) -> Iterable[tuple[str, U64]]:
        """Return the tables and keys that propose() reads first. Pull only those of global_keys() here."""
        del requests, pull
        return ()

    @abstractmethod
    def max_candidates(self, requests: Requests, k: int) -> int:
        """Return the most candidates that propose() adds to a request for the top k."""

    @abstractmethod
    def propose(self, requests: Requests, k: int, pool: CandidatePool, pull: Pull) -> Any:
        """Add candidates to the pool. The result is passed to write_features()."""

    @abstractmethod
    def write_features(
        self, requests: Requests, listed: Candidates, proposed: Any, out: F32
    ) -> SourceSupport:
        """Write the values of the source's inputs for all candidates to `out`, float32[inputs, n]."""
