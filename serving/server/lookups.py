"""Answer one model's lookups of embeddings by raw IDs (docs/design/replicas.md#lookups)."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, cast

import numpy as np
import pyarrow as pa

from trilith.model.deleted_ids import computed_slot_source
from trilith.model.features.feature import ValueFeature
from trilith.model.fids import column_fids, integer_fids, slot_prefix, text_identities
from trilith.ps.deletions import is_among
from trilith.serving import predict_pb2 as pb
from trilith.serving.embeddings import Embeddings, serialize_lookup
from trilith.serving.errors import BadRequestError, FeatureValueError
from trilith.serving.replica.row_store import TableStores

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import U64
    from trilith.base.clock import Clock
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.replica.row_store import RowReader, ServingTable
    from trilith.serving.replica.weights import ServedWeights

# The most floats in a response, whatever serve.max_candidates allows. It bounds the memory of one request.
_MOST_FLOATS = 1 << 26
# Integers, a few strings and many strings are hashed by different code.
_WARM_UP_IDS = ([1], ["a"], ["a"] * 100)


class _ReadableFeature:
    """A feature whose embeddings clients may read."""

    def __init__(
        self, feature: ValueFeature, table: ServingTable, linear_weights: int, max_ids: int
    ) -> None:
        self.table = table
        self.prefix = slot_prefix(feature.name, feature.slot)
        self.linear_weights = linear_weights
        self.max_ids = min(max_ids, _MOST_FLOATS // table.spec.width)
        self.description = pb.LookupFeature(
            name=feature.name,
            table=feature.table,
            dim=table.spec.width - linear_weights,
            linear_weights=linear_weights,
            max_ids=self.max_ids,
        )

    @cached_property
    def empty_table(self) -> RowReader:
        return self.table.empty_reader()


class Lookups:
    """The thread-safe reader of the embeddings that one model's clients may look up."""

    def __init__(
        self, predictor: Predictor, listed: Sequence[str], max_ids: int, clock: Clock
    ) -> None:
        """Create the reader.

        listed: The serving job's serve.lookup. Another job's model may lack some of these features.
        max_ids: The most IDs of a request.
        """
        self._predictor = predictor
        self._weights = cast("ServedWeights", predictor.weights)
        self._listed = listed
        self._clock = clock

        self._features: dict[str, _ReadableFeature] = {}
        for feature in predictor.spec.fid_features:
            if feature.name not in listed or self._slot_leak(feature.slot):
                continue
            stores = predictor.replica.store_factories.get(feature.table)
            if isinstance(feature, ValueFeature) and isinstance(stores, TableStores):
                self._features[feature.name] = _ReadableFeature(
                    feature, stores.table, predictor.linear_weights, max_ids
                )

    def describe(self) -> list[pb.LookupFeature]:
        """Return the readable features, in the model's order."""
        return [feature.description for feature in self._features.values()]

    def warm_up(self) -> None:
        """Load the kernels of a lookup, so that no request waits for them. Raises like read()."""
        for name, feature in self._features.items():
            for ids in _WARM_UP_IDS:
                allowed = ids[: feature.max_ids]
                self.read(pb.LookupRequest.FromString(serialize_lookup(name, allowed)))

    def read(self, request: pb.LookupRequest) -> Embeddings:
        """Return the embeddings of a request's IDs. Raises BadRequestError, NotReadyError or PartBusyError."""
        feature = self._find_feature(request.feature)
        fids = self._identify(feature, request)

        table = feature.table.spec.name
        weights = self._weights.read({table: fids}, with_found=True)
        rows = weights.rows[table]
        found = weights.found[table]

        # The row of a deleted ID may still exist, such as on the server of another part.
        if deleted := self._predictor.deleted:
            is_left_over = found & is_among(fids, deleted.fids)
            if is_left_over.any():
                rows[is_left_over], _ = feature.empty_table.read(fids[is_left_over])
                found[is_left_over] = False

        linear_weights = feature.linear_weights
        return Embeddings(
            embeddings=rows[:, linear_weights:],
            weights=rows[:, :linear_weights],
            found=found,
            version=weights.version,
            staleness_s=weights.version.staleness_s(self._clock.now_us()),
            model=self._predictor.name,
        )

    def _find_feature(self, name: str) -> _ReadableFeature:
        if (feature := self._features.get(name)) is not None:
            return feature

        model = self._predictor.name
        slots = {feature.name: feature.slot for feature in self._predictor.spec.fid_features}
        if name not in self._listed:
            listed = ", ".join(self._listed) or "none"
            why = f"lookups read only the features in the job's serve.lookup, which lists {listed}"
        elif name in slots and (leak := self._slot_leak(slots[name])):
            why = f"in model {model!r}, {leak}; name another model"
        else:
            why = f"model {model!r} has no embeddings of it; name a model that has"
        raise FeatureValueError(name, why)

    def _slot_leak(self, slot: int) -> str | None:
        """Describe the private rows that lookups in a slot would expose. Only another job's model can have any."""
        spec = self._predictor.spec
        if unlisted := [name for name in spec.slot_owners(slot) if name not in self._listed]:
            return (
                f"it shares the embeddings of {', '.join(unlisted)}, which the job's serve.lookup "
                "does not list"
            )
        if source := computed_slot_source(spec, slot):
            return f"it has IDs that are computed from those of {source}, which may be deleted"
        return None

    def _identify(self, feature: _ReadableFeature, request: pb.LookupRequest) -> U64:
        """Return the feature IDs of a request's raw IDs, by the rules of training. Raises BadRequestError."""
        ints = request.ints
        strings = request.strings
        if ints and strings:
            raise BadRequestError("the request has both ints and strings; send all IDs as strings")
        check_lookup_size(len(ints) + len(strings), feature.max_ids)

        missing = self._predictor.spec.missing
        if not ints:
            return text_identities(strings[:], missing).view(np.uint64) | feature.prefix
        if missing.is_usual:  # no integer marks a missing value, so the cost of Arrow can be saved
            return integer_fids(feature.prefix, np.asarray(ints))
        return column_fids(feature.prefix, pa.array(np.asarray(ints)), missing)


def check_lookup_size(ids: int, limit: int) -> None:
    """Raise BadRequestError if a lookup has too many IDs."""
    if ids > limit:
        raise BadRequestError(
            f"the lookup has {ids:,} IDs, but this server's limit is {limit:,} "
            "(see serve.max_candidates); split it into several"
        )
