"""Estimate a prediction's uncertainty from the amount of training data behind each linear weight.

Each feature ID has one linear weight. Its *evidence* measures the training data behind that weight, and is the first
column of a separate table (replica.evidence). A field's *gain* is its learned step-size multiplier. Each ID adds this
to the variance of the logit, where `factor` is the ID's weight in a pooled list, and otherwise 1:

gain * factor**2 / (1 / prior variance + evidence)
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.kernels.pooling import ATTENTION, SUM
from trilith.model.pipeline import Pipeline
from trilith.ps.optimizers import GAINS
from trilith.serving.exploration.kernels.normal import candidate_deviations
from trilith.serving.replica.evidence import evidence_table_name
from trilith.serving.replica.row_store import TableStores

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, F64, I64
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout
    from trilith.model.features.candidates import Candidates
    from trilith.model.model import Model
    from trilith.serving.replica.row_store import StoreFactory
    from trilith.serving.replica.weights import WeightSource

_NO_FACTORS = np.empty(0, np.float32)


class Uncertainty(NamedTuple):
    """The standard deviations of n log odds.

    deviations: From all features.
    own: From only the features that vary by example. Only this part can change the order of the candidates.
    """

    deviations: F64
    own: F64


def core_uncertainty_fn(model: Model) -> Callable[[], tuple[F64, F64]] | None:
    """Return the estimate_uncertainty() method of a model's core, if it has one.

    The method returns the fields of Uncertainty for the model's last forward pass.
    """
    return getattr(Pipeline.from_model(model).core, "uncertainty", None)


def candidates_uncertainty(
    candidates: Candidates, stores: Mapping[str, StoreFactory], source: WeightSource
) -> Uncertainty | None:
    """Return the same as estimate_uncertainty() of candidates.inputs(), but faster."""
    fields = candidates.layout.fields
    name = evidence_table_name(fields[0].table)
    if name not in stores:
        return None

    # Only the candidates of a model with several tables have `widths`.
    if candidates.widths is None:
        evidence = source.read({name: candidates.fids}).rows[name].ravel()
        prior = _prior_variance(stores[name], len(fields))
    else:
        # The kernel takes one prior, but each table has its own. So each table's 1 / prior is added to its evidence,
        # and the kernel gets an infinite prior, which adds 0.
        evidence = np.empty(len(candidates.fids), np.float32)
        prior = np.inf
        for table, indices in candidates.layout.split_by_table(candidates.fids).items():
            name = evidence_table_name(table)
            if name not in stores:
                return None
            rows = source.read({name: candidates.fids[indices]}).rows[name]
            evidence[indices] = rows[:, 0] + 1 / _prior_variance(stores[name], len(fields))

    gains = _step_size_gains(candidates.dense, len(fields))
    uncertainty = Uncertainty(np.zeros(candidates.size), np.zeros(candidates.size))
    # A pooling code says how a field's list is combined, such as by a sum or a mean.
    if candidates.lists is None:
        # Present each ID to the kernel as a list of one.
        places = candidates.places
        poolings = np.full(len(fields), SUM)
        offsets = np.arange(len(places) + 1)
        factors = None
    else:
        places, offsets, _, poolings, _, factors = candidates.lists
        # The weights of these fields are not part of the logit. The kernel multiplies by 1 + gains, so -1 omits them.
        gains[poolings == ATTENTION] = -1

    # The kernel sums the module's formula into both arrays of `uncertainty`. It visits the fields in `order`: the
    # first `shared` have one list, and the others one per candidate. places[offsets[i]:offsets[i + 1]] are the
    # indices of list i in `evidence`.
    candidate_deviations(
        evidence,
        prior,
        gains,
        candidates.order,
        candidates.shared,
        places,
        offsets,
        poolings,
        _NO_FACTORS if factors is None else factors,
        *uncertainty,
    )
    return uncertainty


def estimate_uncertainty(
    layout: FeatureLayout,
    inputs: Inputs,
    stores: Mapping[str, StoreFactory],
    source: WeightSource,
) -> Uncertainty | None:
    """Return the uncertainty of each example's log odds, or None if `serve.uncertainty` is off.

    Only the linear weights are covered, since many examples train the embeddings and layers. The weights are
    treated as independent, each with variance 1 / (1 / prior + evidence) (Chapelle and Li 2011, algorithm 3),
    multiplied by the feature's gain under the Kalman optimizer.
    """
    tables = {table: evidence_table_name(table) for table in inputs.lookups}
    if any(name not in stores for name in tables.values()):
        return None

    wanted = {name: inputs.lookups[table].fids for table, name in tables.items()}
    evidence = source.read(wanted).rows
    n = inputs.batch.size
    fields = layout.fields
    gains = _step_size_gains(inputs.dense, len(fields))
    variances = {}
    for table, name in tables.items():
        prior = _prior_variance(stores[name], len(fields))
        variances[table] = 1 / (1 / prior + evidence[name][:, 0].astype(np.float64))

    total = np.zeros(n)
    varying = np.zeros(n)
    for field, gain in zip(fields, gains.tolist(), strict=True):
        if field.uses_attention:  # its weights are not part of the logit
            continue
        lookup = inputs.lookups[field.table]
        # `places` has the index of each of the field's IDs among the table's distinct IDs.
        places = lookup.inverse[field.name]
        offsets = inputs.batch.columns[field.name].offsets
        variance = (1 + gain) * variances[field.table][places]
        row_keys = places  # these are compared to find out whether the field varies by example
        if field.weighted:
            factors = field.id_factors(inputs.batch.columns[field.name])
            variance *= factors**2
            # Examples have the same list only if its IDs and their weights are the same.
            row_keys = (places << 32) | factors.view(np.uint32)
        if offsets is not None:
            # Sum each example's list. Pooling divides the weights, so it divides their variance by the square.
            prefix_sums = np.append(0.0, variance.cumsum())
            sums = np.diff(prefix_sums[offsets])
            variance = sums / field.pooling_divisors(np.diff(offsets)) ** 2

        total += variance
        if not has_identical_rows(row_keys, offsets, n):
            varying += variance
    return Uncertainty(np.sqrt(total), np.sqrt(varying))


def _step_size_gains(dense: Mapping[str, F32], fields: int) -> F32:
    """Return each feature's learned step-size multiplier minus 1 (float32[fields]); see ps.optimizers.Kalman."""
    # The variable is float32[1 + fields, 2]. Row 0 belongs to no feature, and column 0 holds the gain minus 1.
    gains = dense.get(GAINS)
    return np.zeros(fields, np.float32) if gains is None else gains[1:, 0].copy()


def _prior_variance(factory: StoreFactory, fields: int) -> float:
    assert isinstance(factory, TableStores)  # noqa: S101  # make_store_factories() returns only this type
    return factory.table.spec.optimizer.prior_variance(fields)


def has_identical_rows(places: I64, offsets: I64 | None, n: int) -> bool:
    """Return whether all examples have the same rows for a field.

    Example i of n has places[offsets[i]:offsets[i + 1]], or only places[i] if `offsets` is None.
    """
    if offsets is None:
        return places[1:].tobytes() == places[:-1].tobytes()  # each entry equals the one before it
    length = len(places) // n
    return bool(
        (np.diff(offsets) == length).all() and (places.reshape(n, length) == places[:length]).all()
    )
