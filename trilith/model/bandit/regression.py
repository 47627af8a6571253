"""The bandit's model: logit = a sum of weights + the context vector times a sum of heads (docs/design/retrieval.md#bandit).

Each ID, each numeric input and the bias has a weight. A head is a vector of weights for the context vector. Some IDs
have a head in the table HEADS. All items share the context head, and one head for each numeric attribute. A field is
one feature or number. The kernels get the rows of a table and those of the matching dense variable as one array.

Rows hold sums of evidence, which are a precision and an information (precision times mean), without the prior.
Solving a head turns its evidence and prior into a posterior mean and covariance.

The "gradients" are the negated changes of those sums, which shards apply by SGD at rate 1. The worker updates the posterior
one example at a time within a batch, so the number of shards does not matter.

A term is one summand of an example's logit: a row of that array, times a multiplier. Terms are ordered by field and
then by example. With n examples, those of field f and example i are at offsets[f * n + i] : offsets[f * n + i + 1] in
Terms.rows and Terms.values. A candidate mask (Terms.own) is 0 for the fields that add the same to all candidates.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.bandit import priors
from trilith.model.bandit.encoder import Encoder, concatenated_offsets
from trilith.model.bandit.features import HEADS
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
WEIGHTS = "bandit.weights"
SHARED_HEADS = "bandit.heads"
# The dense variables with their prior variances (model.bandit.priors).
WEIGHT_PRIORS = "bandit.weight_priors"
HEAD_PRIORS = "bandit.head_priors"

# The name of the bias among the numeric inputs, and of the context head among the shared heads.
_CONSTANT = ""
# The weights of these roles add the same to all candidates of a request.
_COMMON_ROLES = ("bias", "offset", "context")
# The rows of the result of predict().
_PREDICTED_ROWS = 3
_LOGITS, _TOTAL_DEVIATIONS, _CANDIDATE_DEVIATIONS = range(_PREDICTED_ROWS)

# The largest share of a row that one batch removes, so that concurrent batches cannot remove all of it.
_MOST_FADED = 1 / 32
# Normalized inputs are within 2.4. Others are clipped, so that an outlier cannot swamp the sums.
_LARGEST_INPUT = 10.0


class _KernelArguments(NamedTuple):
    """The first arguments of predict() and train_examples(), for n examples and a context vector of size d."""

    weights: Terms
    sums: F64  # [weights, 2]: each weight's information and precision
    heads: Terms
    solved: F32  # [heads, 1 + d, d]: each head's posterior mean and covariance
    contexts: F32  # [n, d]
    blocks: F64  # scratch, [BLOCK_ROWS, most terms of one example]
    gains: F32  # scratch, [most head terms of one example, d]


class _WeightFields:
    """The fields with single weights: the ID features, the bias, and then the numeric inputs."""

    def __init__(self, layout: FeatureLayout, options: BanditSettings) -> None:
        roles = options.roles
        self._id_fields = [
            field for field in layout.fields if roles[field.name] not in ("head", "history")
        ]
        self.table = self._id_fields[0].table

        # The context head already has the weights of the numeric context.
        role_by_column: dict[int, str] = {}
        for name, span in layout.dense_slices.items():
            role = roles.get(name, "statistic")
            if role != "context":
                role_by_column |= dict.fromkeys(range(span.start, span.stop), role)
        self._columns = np.array([*role_by_column], np.int64)

        id_names = [field.name for field in self._id_fields]
        self.dense_names = [_CONSTANT, *(layout.numbers[column] for column in role_by_column)]
        self.names = id_names + self.dense_names

        field_roles = [*(roles[name] for name in id_names), "bias", *role_by_column.values()]
        generations = _field_generations(self.names, layout, options)
        self._initial_variances = priors.initial_weight_variances(field_roles, generations)
        self._candidate_mask = np.array(
            [role not in _COMMON_ROLES for role in field_roles], np.float32
        )

    def terms(self, inputs: Inputs, numbers: F32) -> Terms:
        """Return the terms of a batch's single weights. The bias has the multiplier 1."""
        multipliers = np.ones((inputs.batch.size, len(self.dense_names)), np.float32)
        multipliers[:, 1:] = numbers[:, self._columns]
        precisions = priors.weight_precisions(inputs.dense[WEIGHT_PRIORS], self._initial_variances)
        return _build_terms(inputs, self._id_fields, multipliers, precisions, self._candidate_mask)


class _HeadFields:
    """The fields with heads: the ID features, the context head, and then the numeric attributes."""

    def __init__(self, layout: FeatureLayout, options: BanditSettings, encoder: Encoder) -> None:
        self._encoder = encoder
        self._id_fields = [field for field in layout.fields if options.roles[field.name] == "head"]
        self.cache = SolvedHeadCache(options.context_size)

        id_names = [field.name for field in self._id_fields]
        self.dense_names = [_CONSTANT, *encoder.attributes]
        self.names = id_names + self.dense_names

        context_head = len(id_names)
        generations = _field_generations(id_names + encoder.attributes, layout, options)
        self.initial_variances = priors.initial_head_variances(generations, context_head)
        self._candidate_mask = (np.arange(len(self.names)) != context_head).astype(np.float32)

    def solved_terms(self, inputs: Inputs, numbers: F32) -> tuple[Terms, I64]:
        """Solve the posteriors of a batch's heads. Return their terms, and each head's slot in the cache."""
        by_part = priors.head_precisions(inputs.dense[HEAD_PRIORS], self.initial_variances)
        precisions = by_part.take(self._encoder.parts, axis=1)  # [fields, d]
        multipliers = self._encoder.shared_head_multipliers(numbers)
        terms = _build_terms(inputs, self._id_fields, multipliers, precisions, self._candidate_mask)

        n = inputs.batch.size
        head_rows = _head_rows(inputs)
        # A head gets the prior of the field whose terms use it. The zeros already cover field 0.
        field_of_head = np.zeros(sum(map(len, head_rows)), np.int64)
        for field in range(1, len(precisions)):
            begin = terms.offsets[field * n]
            end = terms.offsets[(field + 1) * n]
            field_of_head[terms.rows[begin:end]] = field

        # The cache knows a head by its feature ID. Shared heads have none, and get negative keys.
        keys = inputs.lookups[HEADS].fids.tolist() if self._id_fields else []
        shared_heads = len(field_of_head) - len(keys)
        keys.extend(range(-shared_heads, 0))
        return terms, self.cache.solve_heads(keys, head_rows, precisions[field_of_head])


class BayesianRegression:
    """A Bayesian logistic regression that fits its prior variances to the stream (empirical Bayes)."""

    # A weight's row has its information and its precision, which both start at 0.
    row_width = leading_zeros = 2

    def __init__(self, layout: FeatureLayout, options: BanditSettings) -> None:
        self._options = options
        self._encoder = Encoder(layout, options)
        self._weights = _WeightFields(layout, options)
        self._heads = _HeadFields(layout, options, self._encoder)
        self._pending: SavedForward[tuple[_KernelArguments, I64]] = SavedForward()
        self._predicted = np.empty((_PREDICTED_ROWS, 0))

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        head_width = self._options.table_widths()[HEADS]
        parts_per_head = self._heads.initial_variances.shape[1]
        return {
            WEIGHTS: _dense_shape(self._weights.dense_names, self.row_width),
            SHARED_HEADS: _dense_shape(self._heads.dense_names, head_width),
            WEIGHT_PRIORS: _dense_shape(self._weights.names, priors.PRIOR_WIDTH),
            HEAD_PRIORS: _dense_shape(self._heads.names, priors.PRIOR_WIDTH * parts_per_head),
        }

    def forward(self, inputs: Inputs) -> F32:
        arguments, cache_slots = self._kernel_arguments(inputs)
        self._pending.put(inputs, (arguments, cache_slots))

        # Prediction reads the solved heads in the cache, without copying them.
        cached_heads = arguments.heads._replace(rows=cache_slots[arguments.heads.rows])
        self._predicted = np.empty((_PREDICTED_ROWS, inputs.batch.size))
        predict(*arguments._replace(heads=cached_heads), self._predicted)
        logits: F32 = self._predicted[_LOGITS].astype(np.float32)

        is_first_batch = inputs.batch.labels is not None and not inputs.dense[WEIGHTS].any()
        if is_first_batch:
            # Predicting 0.5 for a whole batch would dominate the metrics. Training does not read these logits.
            return running_label_log_odds(inputs.batch)
        return logits

    def uncertainty(self) -> tuple[F64, F64]:
        """Return the standard deviations of the last logits: in total, and without the context's own terms."""
        return self._predicted[_TOTAL_DEVIATIONS], self._predicted[_CANDIDATE_DEVIATIONS]

    def backward(self, dlogits: F32) -> Gradients:
        """Return the batch's evidence. `dlogits` only selects the examples: those with a zero are left out."""
        inputs, (arguments, cache_slots) = self._pending.take()
        batch = inputs.batch
        options = self._options
        assert batch.labels is not None  # noqa: S101  # training batches have labels

        importance = (dlogits != 0).astype(np.float32)
        if batch.weights is not None:
            importance *= batch.weights

        # The kernel trains copies of the weights and the solved heads, and fills `head_evidence` and `slopes`.
        heads = np.concatenate(_head_rows(inputs))
        trained_sums = arguments.sums.copy()
        head_evidence = np.zeros_like(heads)
        # `slopes` has a row for each prior variance, first of the weights and then of the heads' parts. Its columns are
        # priors.DERIVATIVE and priors.INFORMATION.
        prior_count = len(self._weights.names) + self._heads.initial_variances.size
        slopes = np.zeros((prior_count, 2))
        train_examples(
            *arguments._replace(sums=trained_sums, solved=arguments.solved[cache_slots]),
            np.array(batch.labels),
            importance,
            options.has_fake_negatives,
            head_evidence,
            self._encoder.edges,
            slopes,
        )

        weight_evidence = trained_sums - arguments.sums
        weight_gradients = _evidence_gradients(
            arguments.sums, weight_evidence, options.memory, precision_column=1
        )
        # A head's row has d floats of information and then its precision matrix, so column d is the precision of its
        # constant part.
        head_gradients = _evidence_gradients(
            heads, head_evidence, options.memory, precision_column=options.context_size
        )

        # The last rows belong to the dense variables.
        dense_weights = len(inputs.dense[WEIGHTS])
        dense_heads = len(inputs.dense[SHARED_HEADS])
        by_table = {
            self._weights.table: weight_gradients[:-dense_weights],
            HEADS: head_gradients[:-dense_heads],
        }
        by_variable = {
            WEIGHTS: weight_gradients[-dense_weights:],
            SHARED_HEADS: head_gradients[-dense_heads:],
            **self._prior_gradients(slopes, inputs.dense),
        }
        return Gradients({table: by_table[table] for table in inputs.lookups}, by_variable)

    def _prior_gradients(self, slopes: F64, dense: Mapping[str, F32]) -> dict[str, F32]:
        """Return the gradients of the two variables of priors. This modifies `slopes`."""
        weight_slopes = slopes[: len(self._weights.names)]
        head_slopes = slopes[len(self._weights.names) :]

        # A single weight follows bursts of equal labels, which would pass for evidence of a wider prior. Adding
        # the squared derivative to the accumulator damps the steps of such batches.
        weight_slopes[:, priors.INFORMATION] += weight_slopes[:, priors.DERIVATIVE] ** 2

        has_fakes = self._options.has_fake_negatives
        return {
            WEIGHT_PRIORS: priors.prior_gradients(
                weight_slopes, dense[WEIGHT_PRIORS], has_fake_negatives=has_fakes
            ),
            HEAD_PRIORS: priors.prior_gradients(
                head_slopes, dense[HEAD_PRIORS], has_fake_negatives=has_fakes
            ),
        }

    def _kernel_arguments(self, inputs: Inputs) -> tuple[_KernelArguments, I64]:
        """Return the kernels' arguments, and the slot of each of the batch's heads in the cache."""
        batch = inputs.batch
        numbers = np.minimum(np.maximum(batch.dense, -_LARGEST_INPUT), _LARGEST_INPUT)
        weights = self._weights.terms(inputs, numbers)
        heads, cache_slots = self._heads.solved_terms(inputs, numbers)

        weight_rows = [inputs.rows[self._weights.table], inputs.dense[WEIGHTS]]
        most_weights = _max_terms_per_example(weights, batch.size)
        most_heads = _max_terms_per_example(heads, batch.size)
        arguments = _KernelArguments(
            weights=weights,
            sums=np.concatenate(weight_rows, dtype=np.float64),
            heads=heads,
            solved=self._heads.cache.solved,
            contexts=self._encoder.context_vectors(batch, numbers),
            blocks=np.empty((BLOCK_ROWS, most_heads + most_weights)),
            gains=np.empty((most_heads, self._options.context_size), np.float32),
        )
        return arguments, cache_slots


def _field_generations(
    names: Sequence[str], layout: FeatureLayout, options: BanditSettings
) -> list[int]:
    """Return the generation of each field. The numbers of a vector have the generation of their feature."""
    generations = dict(options.generations)
    for name, span in layout.dense_slices.items():
        generations |= dict.fromkeys(layout.numbers[span], options.generations.get(name, 0))
    return [generations.get(name, 0) for name in names]


def _dense_shape(names: Sequence[str], width: int) -> DenseShape:
    parts = tuple((name, 1) for name in names)
    return DenseShape((len(names), width), parts=(parts, None), optimizer=Sgd(learning_rate=1.0))


def _head_rows(inputs: Inputs) -> list[F32]:
    """Return the batch's rows of the table HEADS, which may be none, and the rows of the shared heads."""
    shared = inputs.dense[SHARED_HEADS]
    return [inputs.rows.get(HEADS, shared[:0]), shared]


def _build_terms(
    inputs: Inputs, fields: Sequence[FidField], numbers: F32, precisions: F32, candidate_mask: F32
) -> Terms:
    """Return the terms of some fields of one table, and of numbers whose rows follow those of that table.

    numbers: float32[n, dense fields], the multipliers of the dense variable's rows.
    precisions, candidate_mask: One row for each of `fields`, and then for each dense field.
    """
    n, dense_fields = numbers.shape
    offsets = concatenated_offsets(inputs.batch, [field.name for field in fields], dense_fields)
    table_rows = len(inputs.rows[fields[0].table]) if fields else 0
    id_rows = [inputs.lookups[field.table].inverse[field.name] for field in fields]
    # All n examples use the same row for a dense field.
    dense_rows = np.arange(table_rows, table_rows + dense_fields).repeat(n)
    rows = np.concatenate([*id_rows, dense_rows])

    # An ID's multiplier is 1, divided by its list's pooling divisor if it is in a list.
    values = np.ones(len(rows), np.float32)
    values[len(rows) - n * dense_fields :] = numbers.T.reshape(-1)
    for index, field in enumerate(fields):
        if field.pooling:
            lengths = inputs.batch.columns[field.name].lengths
            entries = slice(offsets[index * n], offsets[(index + 1) * n])
            values[entries] /= field.pooling_divisors(lengths).repeat(lengths)
    return Terms(offsets, rows, values, precisions.reshape(-1), candidate_mask)


def _max_terms_per_example(terms: Terms, n: int) -> int:
    lengths = terms.offsets[1:] - terms.offsets[:-1]
    field_count = len(terms.own)
    terms_per_example = lengths.reshape(field_count, n).sum(axis=0)
    return int(terms_per_example.max(initial=0))


def _evidence_gradients(
    rows: F32 | F64, added: F32 | F64, memory: float, *, precision_column: int
) -> F32:
    """Return the negated changes of rows that gain evidence and fade, so that their precision stays near `memory`.

    The new rows are (rows + added) * (1 - faded), where `faded` grows with the precision that a row gains.
    """
    gained = added[:, precision_column, None]
    faded = np.minimum(gained / (gained + memory), _MOST_FADED)
    gradients = (rows + added) * faded - added
    return gradients.astype(np.float32, copy=False)
