"""The bandit's model: logit = a sum of weights + the context vector times a sum of heads (docs/design/retrieval.md#bandit).

Rows hold sums of evidence. The "gradients" are the negated changes of those sums, which shards apply by SGD at
rate 1. A batch is filtered one example at a time inside the worker, so the number of shards does not matter.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.bandit.encoder import Encoder, concatenated_offsets
from trilith.model.bandit.features import HEADS
from trilith.model.bandit.generations import count_peers
from trilith.model.bandit.kernels.posterior import BLOCK_ROWS, Terms, predict, train_examples
from trilith.model.bandit.solved_heads import SolvedHeadCache
from trilith.model.batch import Gradients
from trilith.model.model import DenseShape
from trilith.model.models.scratch import SavedForward
from trilith.model.stages.normalized import running_label_log_odds
from trilith.ps.optimizers import Sgd

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, F64, I64
    from trilith.model.bandit.settings import BanditSettings
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout, FidField

# Dense variables: the rows of the bias and the numeric inputs, and those of the heads that all items share.
WEIGHTS, SHARED_HEADS = "bandit.weights", "bandit.heads"
# Dense variables with a pair for each prior variance: its logarithm, relative to its initial value, and the
# accumulator that scales its steps.
WEIGHT_PRIORS, HEAD_PRIORS = "bandit.weight_priors", "bandit.head_priors"

# The initial prior variances of the logit, which the fields of a role divide among them.
_VARIANCES = {
    "bias": 4.0,
    "offset": 0.5,
    "context": 0.3,
    "item": 0.2,
    "attribute": 0.3,
    "cross": 1.0,
    "statistic": 0.1,
}
# The same for the three parts of a head. An ID's own weight already serves as its head's constant.
_OF_HEADS, _OF_SHARED_HEAD = (0.01, 0.5, 0.5), (0.5, 0.5, 0.5)
# The learning rate of the logarithms, and the accumulator at which their steps stop shrinking.
_RATE, _MOST_INFORMATION = 0.7, 1e4
# The bounds of the logarithms. Pending fake negatives bias them downward, which would end the exploration.
_LOWEST, _LOWEST_WITH_FAKES, _HIGHEST = -5.0, -1.0, 5.0
# Heads round the logarithms to this step, because each change makes replicas solve all heads again.
_STEP = 0.25
# The largest share of a row that one batch removes, so that concurrent batches cannot remove all of it.
_MOST_FADED = 1 / 32
# Normalized inputs are within 2.4. Others are clipped, so that an outlier cannot swamp the sums.
_LARGEST_INPUT = 10.0


class _KernelArguments(NamedTuple):
    """The arguments that the kernels share."""

    weights: Terms
    sums: F64
    heads: Terms
    solved: F32
    contexts: F32
    blocks: F64
    gains: F32


class BayesianRegression:
    """A Bayesian logistic regression that fits its prior variances to the stream (empirical Bayes)."""

    row_width = leading_zeros = 2

    def __init__(self, layout: FeatureLayout, options: BanditSettings) -> None:
        roles = options.roles
        self._options = options
        self._encoder = Encoder(layout, options)
        self._ids = [
            field for field in layout.fields if roles[field.name] not in ("head", "history")
        ]
        self._head_fields = [field for field in layout.fields if roles[field.name] == "head"]
        self._table = self._ids[0].table
        # The shared head already has the weights of the numeric context.
        numeric = {
            at: roles.get(name, "statistic")
            for name, span in layout.dense_slices.items()
            for at in range(span.start, span.stop)
            if roles.get(name) != "context"
        }
        self._numeric = np.array([*numeric], np.int64)
        self._names = ["", *(layout.numbers[at] for at in numeric)]
        term_roles = [*(roles[field.name] for field in self._ids), "bias", *numeric.values()]
        generations = _term_generations(layout, options)
        terms = [*(field.name for field in self._ids), *self._names]
        self._variances = _weight_variances(
            term_roles, [generations.get(name, 0) for name in terms]
        )
        self._own_mask = np.array(
            [role not in ("bias", "offset", "context") for role in term_roles], np.float32
        )
        heads = [*(field.name for field in self._head_fields), *self._encoder.attributes]
        peers = np.array(count_peers([generations.get(name, 0) for name in heads]), np.float32)
        own_variances = np.array(_OF_HEADS, np.float32) / peers[:, None]
        shared_at = len(self._head_fields)
        self._head_variances = np.insert(own_variances, shared_at, _OF_SHARED_HEAD, axis=0)
        self._own_head_mask = (np.arange(len(heads) + 1) != shared_at).astype(np.float32)
        self._cache = SolvedHeadCache(options.context_size)
        self._pending: SavedForward[tuple[_KernelArguments, I64]] = SavedForward()
        self._predicted = np.empty((3, 0))

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        shared = ["", *self._encoder.attributes]
        ids, headed = ([field.name for field in some] for some in (self._ids, self._head_fields))
        return {
            WEIGHTS: _dense_shape(self._names, self.row_width),
            SHARED_HEADS: _dense_shape(shared, self._options.table_widths()[HEADS]),
            WEIGHT_PRIORS: _dense_shape(ids + self._names, 2),
            HEAD_PRIORS: _dense_shape(headed + shared, 2 * len(_OF_HEADS)),
        }

    def forward(self, inputs: Inputs) -> F32:
        found, slots = self._kernel_arguments(inputs)
        self._pending.put(inputs, (found, slots))
        self._predicted = np.empty((3, inputs.batch.size))
        cached = found.heads._replace(rows=slots[found.heads.rows])
        predict(*found._replace(heads=cached), self._predicted)
        logits: F32 = self._predicted[0].astype(np.float32)
        if inputs.batch.labels is not None and not inputs.dense[WEIGHTS].any():
            # One half for a whole first batch would dominate the metrics. Training does not read these logits.
            return running_label_log_odds(inputs.batch)
        return logits

    def uncertainty(self) -> tuple[F64, F64]:
        """Return the standard deviations of the last logits: in total, and without the context's own terms."""
        return self._predicted[1], self._predicted[2]

    def backward(self, dlogits: F32) -> Gradients:
        """Return the batch's evidence. `dlogits` only selects the examples: those with a zero are left out."""
        inputs, (found, slots) = self._pending.take()
        batch = inputs.batch
        options = self._options
        dense = inputs.dense
        assert batch.labels is not None  # noqa: S101  # training batches have labels
        importance = (dlogits != 0).astype(np.float32)
        if batch.weights is not None:
            importance *= batch.weights
        heads = np.concatenate(_head_rows(inputs))
        sums = found.sums.copy()
        added = np.zeros_like(heads)
        slopes = np.zeros((len(self._own_mask) + self._head_variances.size, 2))
        train_examples(
            *found._replace(sums=sums, solved=found.solved[slots]),
            np.array(batch.labels),
            importance,
            options.has_fake_negatives,
            added,
            self._encoder.edges,
            slopes,
        )
        # A single weight follows bursts of equal labels, which would pass for evidence of a wider prior.
        slopes[: len(self._own_mask), 1] += slopes[: len(self._own_mask), 0] ** 2
        of_weights = _evidence_gradients(found.sums, sums - found.sums, 1, options.memory)
        of_heads = _evidence_gradients(heads, added, options.context_size, options.memory)
        numbers = len(dense[WEIGHTS])
        shared = len(dense[SHARED_HEADS])
        rows = {self._table: of_weights[:-numbers], HEADS: of_heads[:-shared]}
        lowest = _LOWEST_WITH_FAKES if options.has_fake_negatives else _LOWEST
        return Gradients(
            {table: rows[table] for table in inputs.lookups},
            {
                WEIGHTS: of_weights[-numbers:],
                SHARED_HEADS: of_heads[-shared:],
                WEIGHT_PRIORS: _prior_variance_gradients(
                    slopes[: len(self._own_mask)], dense[WEIGHT_PRIORS], lowest
                ),
                HEAD_PRIORS: _prior_variance_gradients(
                    slopes[len(self._own_mask) :], dense[HEAD_PRIORS], lowest
                ),
            },
        )

    def _kernel_arguments(self, inputs: Inputs) -> tuple[_KernelArguments, I64]:
        """Return the kernels' arguments, and the index of each of the batch's heads in the cache."""
        batch = inputs.batch
        dense = inputs.dense
        n = inputs.batch.size
        numbers = np.minimum(np.maximum(batch.dense, -_LARGEST_INPUT), _LARGEST_INPUT)
        values = np.ones((n, len(self._names)), np.float32)
        values[:, 1:] = numbers[:, self._numeric]
        priors = (np.exp(-_log_variances(dense[WEIGHT_PRIORS])[:, 0]) / self._variances).astype(
            np.float32
        )
        weights = _build_terms(inputs, self._ids, values, priors, self._own_mask)
        priors = (
            np.exp(-_STEP * np.rint(_log_variances(dense[HEAD_PRIORS]) / _STEP))
            / self._head_variances
        )
        priors = priors.take(self._encoder.parts, axis=1)
        heads = _build_terms(
            inputs,
            self._head_fields,
            self._encoder.shared_head_multipliers(numbers),
            priors,
            self._own_head_mask,
        )
        parts = _head_rows(inputs)
        fields = np.zeros(sum(map(len, parts)), np.int64)
        for f in range(1, len(priors)):
            fields[heads.rows[heads.offsets[f * n] : heads.offsets[f * n + n]]] = f
        keys = inputs.lookups[HEADS].fids.tolist() if self._head_fields else []
        keys.extend(range(len(keys) - len(fields), 0))
        slots = self._cache.solve_heads(keys, parts, priors[fields])
        most = _max_terms_per_example(heads, n)
        found = _KernelArguments(
            weights=weights,
            sums=np.concatenate([inputs.rows[self._table], dense[WEIGHTS]], dtype=np.float64),
            heads=heads,
            solved=self._cache.solved,
            contexts=self._encoder.context_vectors(batch, numbers),
            blocks=np.empty((BLOCK_ROWS, most + _max_terms_per_example(weights, n))),
            gains=np.empty((most, priors.shape[1]), np.float32),
        )
        return found, slots


def _term_generations(layout: FeatureLayout, options: BanditSettings) -> dict[str, int]:
    """Return the generations of the added features, and of each number in a numeric feature or vector."""
    generations = dict(options.generations)
    for name, span in layout.dense_slices.items():
        generations |= dict.fromkeys(layout.numbers[span], options.generations.get(name, 0))
    return generations


def _weight_variances(roles: Sequence[str], generations: Sequence[int]) -> F32:
    """Return each term's share of the initial prior variance of its role."""
    variances = np.empty(len(roles), np.float32)
    for role, variance in _VARIANCES.items():
        terms = [at for at, own in enumerate(roles) if own == role]
        variances[terms] = variance / np.array(count_peers([generations[at] for at in terms]))
    return variances


def _dense_shape(names: Sequence[str], width: int) -> DenseShape:
    parts = tuple((name, 1) for name in names)
    return DenseShape((len(names), width), parts=(parts, None), optimizer=Sgd(learning_rate=1.0))


def _head_rows(inputs: Inputs) -> list[F32]:
    shared = inputs.dense[SHARED_HEADS]
    return [inputs.rows.get(HEADS, shared[:0]), shared]


def _build_terms(
    inputs: Inputs, fields: Sequence[FidField], numbers: F32, priors: F32, own: F32
) -> Terms:
    """Return the terms of some fields of one table, and of numbers whose rows follow those of that table."""
    n, more = numbers.shape
    offsets = concatenated_offsets(inputs.batch, [field.name for field in fields], more)
    first = len(inputs.rows[fields[0].table]) if fields else 0
    places = [inputs.lookups[field.table].inverse[field.name] for field in fields]
    rows = np.concatenate([*places, np.arange(first, first + more).repeat(n)])
    values = np.ones(len(rows), np.float32)
    values[len(rows) - n * more :] = numbers.T.reshape(-1)
    for f, field in enumerate(fields):
        if field.pooling:
            lengths = inputs.batch.columns[field.name].lengths
            values[offsets[f * n] : offsets[f * n + n]] /= field.pooling_divisors(lengths).repeat(
                lengths
            )
    return Terms(offsets, rows, values, priors.reshape(-1), own)


def _max_terms_per_example(terms: Terms, n: int) -> int:
    lengths = terms.offsets[1:] - terms.offsets[:-1]
    return int(lengths.reshape(len(terms.own), n).sum(axis=0).max(initial=0))


def _evidence_gradients(rows: F32 | F64, added: F32 | F64, precision_at: int, memory: float) -> F32:
    """Return the negated changes of rows that gain evidence and fade, so that their precision stays near `memory`."""
    gained = added[:, precision_at, None]
    found = (rows + added) * np.minimum(gained / (gained + memory), _MOST_FADED) - added
    return found.astype(np.float32, copy=False)


def _log_variances(variable: F32) -> F32:
    """Return the logarithms of prior variances within their bounds, which concurrent steps can overshoot."""
    found: F32 = np.minimum(np.maximum(variable[:, ::2], _LOWEST), _HIGHEST)
    return found


def _prior_variance_gradients(slopes: F64, variable: F32, lowest: float) -> F32:
    """Return the negated changes of a variable of prior variances.

    This is AdaGrad with the Fisher information as its accumulator. Squared gradients would slow the heads'
    priors down, because the gradients of fake negatives and of their corrections cancel only across batches.
    """
    logarithms, known = variable.reshape(-1, 2).T
    steps = np.clip(_RATE * slopes[:, 0] / np.sqrt(1 + known + slopes[:, 1]), -2, 2)
    steps = np.clip(steps, np.minimum(lowest - logarithms, 0), np.maximum(_HIGHEST - logarithms, 0))
    found = np.stack([steps, slopes[:, 1] * (known < _MOST_INFORMATION)], axis=1)
    return -found.astype(np.float32).reshape(variable.shape)
