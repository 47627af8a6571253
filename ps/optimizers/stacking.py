"""A dense variable that holds a generalized linear model on a model's logit and its numeric inputs (docs/design/optimizers.md#stacking).

The regression is an extended Kalman filter with a full covariance, in information form. It keeps weighted means
and co-moments of its terms, and solves a ridge regression after each step. Besides linear terms, it has decision
stumps (x > threshold), which are chosen by boosting on the latest examples.

Examples collect in a buffer of BUFFERED, which is filled again and again. A *step* is a run of them that is fitted
together. Each step's examples test the regression before they train it (docs/design/optimizers.md#bounds).

One of several workers can reduce its examples to a *summary*, which holds the sums below. The shard then only merges
those (docs/design/optimizers.md#summaries).

The *correction* is the regression's output, which is added to the logit. For an example with the centered terms x, the
error e and the curvature h at the correction c, the target is e + h c. The state holds these decayed sums over the
examples:

    mass = sum(h)         target = sum(e + h c)
    moments = sum(h x x^T)         target_moments = sum((e + h c) x)

Then weights = (moments + diag(prior precisions))^-1 target_moments, and intercept = target / (mass + its prior).

The variable has four columns. The cells in parentheses belong to no term, so they hold other values:

    row               WEIGHT      MEAN        INPUT                      THRESHOLD
    INTERCEPT         intercept   (_OFFSET)   (_FAILURES)                (_NOISE)
    LOGIT             weight      mean        (_DEFICIT)                 (INFLUENCE)
    INPUTS + i        weight      mean                                   (_AGE)
    then each stump   weight      mean        input's row, 0 if unused   threshold

The sums are indexed by *term*: the logit, the linear inputs, and then the stumps. With 3 inputs, linear=(2,) and 1
stump, the terms 0, 1 and 2 have the rows 1, 4 and 5.
"""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, ClassVar, NamedTuple

import numpy as np

from trilith.base.errors import ShapeError
from trilith.ps.optimizers.kernels.quantiles import BLOCK, MISSING, write_samples
from trilith.ps.optimizers.kernels.stacking import (
    INPUT,
    INPUTS,
    INTERCEPT,
    LARGEST_INPUT,
    LARGEST_LOGIT,
    LOGIT,
    MEAN,
    THRESHOLD,
    WEIGHT,
    add_terms_in_blocks,
    merge_sums,
    refine_weights,
    write_centered,
)
from trilith.ps.optimizers.links import Link, LinkLoss
from trilith.ps.optimizers.spec import SampleMerger
from trilith.ps.optimizers.stumps import boost_stumps
from trilith.ps.optimizers.summary import Summary, SummaryShape

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, F64, I64

logger = logging.getLogger(__name__)

# The rows of a sample, which has one column per example. Row 1 + i belongs to row i of the variable.
_IMPORTANCE = 0
_LABEL = 1
_LOGIT = 1 + LOGIT

# The state is flat, and starts with _HEAD scalars: the number of buffered examples, the number of full buffers so far,
# `mass` and `target`. With n terms, `target_moments` [n], `moments` [n, n] and the buffer [sample rows, BUFFERED]
# follow.
_FILLED, _ROUNDS, _MASS, _TARGET, _HEAD = range(5)
BUFFERED = 2_048
# The examples per step, by the number of full buffers. Later steps change little, so they can be rare. Every step size
# divides BUFFERED, so no step spans two buffers.
_STEPS = (256,) * 2 + (512,) * 4 + (1_024,) * 10 + (2_048,)
# With `is_eager`, the first of those steps is split, so that a small table is fitted too.
FIRST_STEP = 64
# A few numeric labels already determine a slope, so their first step is split again. A fit to fewer labels than
# these would mostly cancel what the model learns in later passes.
_FEWEST_LABELS = 8
_FIRST_NUMERIC_STEP = 4
# The number of examples after which old examples fade.
_HORIZON = 3e5

# The prior precisions of the intercept, of the logit's weight and of a stump's weight. A linear term's
# precision is _PER_VARIANCE times its variance plus _LEAST_VARIANCE, which makes the prior free of units.
_INTERCEPT_PRIOR = 20.0
_LOGIT_PRIOR = 20.0
_STUMP_PRIOR = 200.0
_PER_VARIANCE = 200.0
_LEAST_VARIANCE = 0.05
# A numeric label has this weak prior on the logit and the numbers, so that the numbers can replace a logit that is
# still changing.
_SLOPE_PRIOR = 1.0
# The priors of a numeric label's other linear terms, which are many, are stronger by this factor.
_COUNT_PRIOR_FACTOR = 2.0
# Fewer linear terms than this share the same total prior variance, so each may be larger.
_MANY_TERMS = 64

# The (row, column) cells of the variable that belong to no term.
# The running variance of a numeric label's errors, with which its priors grow.
_NOISE = (INTERCEPT, THRESHOLD)
# The share of the fitted weights that is stored and applied. It is 0 in the variables of earlier releases.
INFLUENCE = (LOGIT, THRESHOLD)
# The recent excess of the regression's loss over that of the uncorrected logits, in nats.
_DEFICIT = (LOGIT, INPUT)
# The constant correction that fitted the previous step best.
_OFFSET = (INTERCEPT, MEAN)
# The number of failed solves.
_FAILURES = (INTERCEPT, INPUT)
# In the row of each input, this column holds the input's age: the number of examples in its full buffers.
_AGE = THRESHOLD

# This lower bound of the noise keeps the priors above the rounding errors of the sums.
_LEAST_NOISE = 0.01
# A smaller sum of curvatures is too close to 0 to divide by.
_LEAST_MASS = 1e-6
# Once the inputs are older than _UNSAMPLED examples, a worker can send just a sample of each batch. The sample keeps
# at least the share _UNSAMPLED / age, and this bound stops falling at _LEAST_SHARE, which it reaches at _MATURE_AGE.
_UNSAMPLED = 8 * BUFFERED
_LEAST_SHARE = 1 / 16
_MATURE_AGE = _UNSAMPLED / _LEAST_SHARE
# A loss of up to this many nats, which is odds of 20 to 1, may be due to chance.
_CHANCE_LOSS = math.log(20)
# The deficit covers about the last five steps.
_DEFICIT_DECAY = 0.8
# The shares of its correction that a losing regression can keep. Powers of two can be undone exactly.
_SHARES = 0.5 ** np.arange(8)
# A bound on the relative rounding error of the sums. A prior of this size keeps duplicate columns solvable.
_ROUNDING = 1e-5
# A curvature is large if it exceeds the mean of its step by this factor.
_LARGE_CURVATURE = 3.0

# Each full buffer adds this many stumps. Once all are in use, every _RENEWAL-th buffer replaces the weakest.
_STUMPS_PER_ROUND = 16
_RENEWAL = 16

# A smaller sample costs a shard less than its summary costs the worker, and takes fewer bytes.
_FEWEST_SUMMARIZED = 128
# A summary holds out one of this many examples. Fitting those and boosting on them is half of the shard's work.
_HOLD_OUT_STRIDE = 32
# This many held-out examples stand for one full buffer.
_HELD_OUT_PER_ROUND = BUFFERED // _HOLD_OUT_STRIDE
# The Gauss-Seidel sweeps after a round of summaries. They take a tenth of the time of an exact solve.
_SWEEPS = 8


@dataclass(frozen=True, slots=True)
class StackedRegression(SampleMerger):
    """A pseudo-optimizer that fits the regression. Its "gradients" are the examples from pack_examples().

    The result depends only on the sequence of examples, not on how they are cut into pushes. A push can also hold the
    flat result of summarize() instead. The variable is described in ps.optimizers.kernels.stacking. Replicas do not
    receive the optimizer state.

    inputs: The number of inputs. linear: The indexes of the inputs that have a linear term.
    stumps: The number of stumps, which can use any input. link: How a label's mean depends on the logit.
    slopes: The linear inputs that are standardized numbers, on which the logit of a numeric label depends too.
    is_eager: Whether to start with small steps and a wider prior. Pair counts gain from this, but statistics lose.
    """

    inputs: int
    linear: tuple[int, ...]
    stumps: int
    link: Link = "logit"
    slopes: tuple[int, ...] = ()
    is_eager: bool = False

    name: ClassVar[str] = "stacked_regression"

    @property
    def shape(self) -> tuple[int, int]:
        """The shape of the variable."""
        return INPUTS + self.inputs + self.stumps, 4

    def state_width(self, width: int) -> int:  # noqa: ARG002
        terms = 1 + len(self.linear) + self.stumps
        return _HEAD + terms + terms * terms + _buffer_size(self.inputs)

    def sample_row_count(self, shape: tuple[int, ...]) -> int:  # noqa: ARG002
        return 1 + INPUTS + self.inputs

    def summarize(self, weights: F32, samples: F32) -> F32:
        """Return the update to push for a sample of a worker's examples, given the variable that it has pulled.

        This is a packed Summary, unless the sample is small or the regression may be doing harm. The shard then gets
        the examples themselves, and tests its current weights on them.
        """
        is_doubtful = weights[INFLUENCE] != 1 or weights[_DEFICIT] > _CHANCE_LOSS
        if samples.shape[1] < _FEWEST_SUMMARIZED or is_doubtful:
            return samples

        variable = weights.copy()
        variable[_DEFICIT] = 0  # so that the summary has only the deficit of this sample
        terms = len(_term_layout(self).rows)
        fit = _RegressionFit(self, variable, np.zeros(_HEAD + terms + terms * terms, np.float32))
        is_held_out = np.arange(samples.shape[1]) % _HOLD_OUT_STRIDE == 0
        count = fit.add_if_harmless(samples.compress(~is_held_out, axis=1))
        if not count:
            return samples

        packed = Summary(count, variable, fit.packed_sums(), samples[:, is_held_out]).pack()
        # MISSING is the largest value that a push may hold.
        return packed if np.abs(packed).max() <= MISSING else samples

    def check(self, name: str, shape: tuple[int, ...], samples: F32) -> None:
        if samples.ndim != 1:
            super().check(name, shape, samples)
        elif not _term_layout(self).summary.fits(samples):
            raise ShapeError(
                f"the update of dense variable {name!r} is {samples.dtype}{list(samples.shape)}, "
                "and is no summary of examples for this regression"
            )

    def merge(self, weights: F32, state: F32, samples: F32) -> None:
        if samples.ndim == 1:
            self._merge_summary(weights, state, Summary.unpack(samples, _term_layout(self).summary))
        else:
            self._merge_examples(weights, state, samples)

    def _merge_summary(self, weights: F32, state: F32, summary: Summary) -> None:
        """Merge a summary's sums and held-out examples, and refine the weights once they stand for a full buffer."""
        fit = _RegressionFit(self, weights, state)
        fit.merge(summary)

        # One sample is too small to show a slight harm, so the deficits of all workers add up.
        buffers = summary.held_out.shape[1] / _HELD_OUT_PER_ROUND
        deficit = _DEFICIT_DECAY**buffers * weights[_DEFICIT] + summary.variable[_DEFICIT]
        weights[_DEFICIT] = min(deficit, 2 * _CHANCE_LOSS)

        filled = int(state[_FILLED]) % _HELD_OUT_PER_ROUND
        new_rounds = (filled + summary.held_out.shape[1]) // _HELD_OUT_PER_ROUND
        if new_rounds:
            fit.solve_at_influence(is_exact=False)
            # The count waits just before a renewal of the stumps, which only a full buffer can perform.
            rounds = int(state[_ROUNDS])
            state[_ROUNDS] += min(new_rounds, _RENEWAL - 1 - rounds % _RENEWAL)
        self._merge_examples(weights, state, summary.held_out)

    def _merge_examples(self, weights: F32, state: F32, samples: F32) -> None:
        """Append the examples to the buffer, and fit the regression whenever they complete a step."""
        buffer = state[-len(samples) * BUFFERED :].reshape(-1, BUFFERED)
        while samples.shape[1]:
            filled = int(state[_FILLED])
            step = _examples_per_step(state, self.link, is_eager=self.is_eager)
            step_end = (filled // step + 1) * step
            end = min(filled + samples.shape[1], step_end)

            buffer[:, filled:end] = samples[:, : end - filled]
            samples = samples[:, end - filled :]
            state[_FILLED] = end % BUFFERED
            if end == step_end:
                self._fit_step(weights, state, buffer, end, step)

    def _fit_step(self, weights: F32, state: F32, buffer: F32, end: int, step: int) -> None:
        """Fit the `step` buffered examples before `end`, and renew the stumps if the buffer is full."""
        fit = _RegressionFit(self, weights, state)
        # The first fit takes the whole buffer, because the store of an earlier release may hold several unfitted steps.
        is_first_fit = step <= FIRST_STEP and not state[_MASS]
        begin = 0 if is_first_fit else end - step
        # An odd stride that samples about _STEPS[0] curvatures of the step.
        stride = (step // _STEPS[0]) | 1

        # The stored weights are scaled by the influence. Fit the full weights, and scale them again at the end, by the
        # influence that add() leaves: 1, unless its test lowers it.
        weights[:, WEIGHT] /= weights[INFLUENCE] or 1
        weights[INFLUENCE] = 1
        fit.add(buffer, begin, end, stride)
        fit.solve()

        if end == BUFFERED:
            # A negative importance is minus the number of examples that a sampled one stands for.
            fit.ages += np.where(buffer[_IMPORTANCE] < 0, -buffer[_IMPORTANCE], 1).sum()
            rounds = int(state[_ROUNDS])
            # The count cycles from _RENEWAL to 2 * _RENEWAL - 1, because float32 cannot count forever.
            state[_ROUNDS] = rounds + 1 if rounds + 1 < 2 * _RENEWAL else _RENEWAL
            has_unused_stumps = rounds * _STUMPS_PER_ROUND < self.stumps
            is_renewal_due = (rounds + 1) % _RENEWAL == 0
            if has_unused_stumps or is_renewal_due:
                fit.replace_weak_stumps(buffer)
        weights[:, WEIGHT] *= weights[INFLUENCE]

    def failure_count(self, weights: F32) -> int:
        return int(weights[_FAILURES])

    def adopt(
        self, weights: F32, state: F32, inputs: int, sources: Sequence[int | None]
    ) -> tuple[F32, F32]:
        """Return the weights and state that continue a stored regression whose inputs differ.

        inputs: The number of stored inputs.
        sources: The stored index of each of this regression's inputs, or None for a new one.
        """
        # This maps each stored row that is kept to its new row.
        new_rows = {INTERCEPT: INTERCEPT, LOGIT: LOGIT}
        for new_input, stored_input in enumerate(sources):
            if stored_input is not None:
                new_rows[INPUTS + stored_input] = INPUTS + new_input

        adopted = np.zeros(self.shape, np.float32)
        adopted[list(new_rows.values())] = weights[list(new_rows)]
        without_term = [INPUTS + at for at in range(self.inputs) if at not in self.linear]
        adopted[without_term, WEIGHT] = 0

        # Keep the strongest stumps whose inputs remain, and point them at the new rows of those inputs.
        stump_rows = range(INPUTS + inputs, len(weights))
        usable = [row for row in stump_rows if (int(weights[row, INPUT]) - INPUTS) in sources]
        usable.sort(key=lambda row: -abs(weights[row, WEIGHT]))
        for new_row, stored_row in enumerate(usable[: self.stumps], start=INPUTS + self.inputs):
            adopted[new_row] = weights[stored_row]
            adopted[new_row, INPUT] = new_rows[int(weights[stored_row, INPUT])]
            new_rows[stored_row] = new_row

        adopted_state = np.zeros(self.state_width(adopted.size), np.float32)
        stored = self._stored_fit(weights, state, inputs)
        if stored is None:
            return adopted, adopted_state

        fit = _RegressionFit(self, adopted, adopted_state)
        fit.copy_state(stored, new_rows)

        # Inputs are strongly correlated, so the remaining terms must take over from those that are lost.
        has_lost_terms = np.count_nonzero(adopted[:, WEIGHT]) < np.count_nonzero(weights[:, WEIGHT])
        if has_lost_terms:
            fit.solve_at_influence()
        return adopted, adopted_state

    def _stored_fit(self, weights: F32, state: F32, inputs: int) -> _RegressionFit | None:
        """Return a view of a stored regression, or None if its sums are missing or do not match its weights.

        A checkpoint does not list the linear inputs. However, the terms that have sums belong, in order, to the
        inputs that have weights. For example, if the first and third of three linear terms have nonzero sums, and the
        inputs 1 and 4 have nonzero weights, then `linear` is (1, unknown, 4).
        """
        sum_count = len(state) - _HEAD - _buffer_size(inputs)
        if sum_count <= 0:
            return None

        terms = math.isqrt(sum_count)  # n terms have n * (n + 1) sums
        stumps = len(weights) - INPUTS - inputs
        # The first row holds the target moments. The columns between the logit and the stumps are the linear inputs.
        moments = state[_HEAD : _HEAD + sum_count].reshape(1 + terms, terms)
        has_sums = moments[:, 1 : terms - stumps].any(axis=0)
        inputs_with_weight = np.flatnonzero(weights[INPUTS : INPUTS + inputs, WEIGHT])
        if len(inputs_with_weight) != np.count_nonzero(has_sums):
            return None

        # The other terms have nothing to copy, so they get an index that no row has.
        unknown_input = len(weights)
        linear_count = terms - stumps - 1  # one term is the logit
        linear = np.full(linear_count, unknown_input)
        linear[has_sums] = inputs_with_weight
        spec = replace(self, inputs=inputs, linear=tuple(linear.tolist()), stumps=stumps, slopes=())
        return _RegressionFit(spec, weights, state)


class _TermLayout(NamedTuple):
    """The places of a regression's terms.

    rows: The variable's row of each term. linear: The rows of the terms before the stumps.
    slopes: The terms that get _SLOPE_PRIOR: the logit, which is term 0, and the standardized numbers.
    """

    rows: I64
    linear: I64
    slopes: list[int]
    summary: SummaryShape


@lru_cache(maxsize=64)
def _term_layout(spec: StackedRegression) -> _TermLayout:
    linear = np.array([LOGIT, *(INPUTS + at for at in spec.linear)])
    rows = np.append(linear, INPUTS + spec.inputs + np.arange(spec.stumps))
    slopes = [0, *(1 + spec.linear.index(at) for at in spec.slopes)]
    summary = SummaryShape(spec.shape, len(rows), spec.sample_row_count(spec.shape))
    return _TermLayout(rows, linear, slopes, summary)


def _buffer_size(inputs: int) -> int:
    """Return the floats of the buffer. An example has an importance, a label, a logit and its inputs."""
    return (1 + INPUTS + inputs) * BUFFERED


def _decay(count: float) -> np.float32:
    """Return the share of the old sums that remains after `count` examples."""
    return np.float32(max(1 - count / _HORIZON, 0))


def examples_until_update(state: F32, link: Link) -> int:
    """Return a lower bound on the number of examples that a regression with this state needs for its next fit."""
    step = min(_examples_per_step(state, link, is_eager=True), _STEPS[0])
    return step - int(state[_FILLED]) % step


def _examples_per_step(state: F32, link: Link, *, is_eager: bool) -> int:
    """Return the number of examples in the current step.

    An eager regression splits its first 256 examples into steps of 64. With numeric labels, it splits the first 64
    again, into a step of 8 and then steps of 4.
    """
    if is_eager and not state[_ROUNDS] and state[_FILLED] < _STEPS[0]:
        if link == "logit" or state[_FILLED] >= FIRST_STEP:
            return FIRST_STEP
        return _FEWEST_LABELS if state[_FILLED] < _FEWEST_LABELS else _FIRST_NUMERIC_STEP
    return _STEPS[min(int(state[_ROUNDS]), len(_STEPS) - 1)]


def pack_examples(values: F32, columns: I64, logits: F32, labels: F32, weights: F32 | None) -> F32:
    """Return a non-empty batch as float32[3 + k, n]. Its inputs are the k `columns` of `values` (float32[n, any]).

    The weights of a sample are negative, as LinkLoss describes.
    """
    samples = np.empty((1 + INPUTS + len(columns), len(values)), np.float32)
    # write_samples() puts a row of its own before the inputs, which the logits then replace.
    write_samples(np.ascontiguousarray(values), np.arange(len(values)), columns, samples[_LOGIT:])
    samples[_LABEL] = labels
    samples[_IMPORTANCE] = 1 if weights is None else weights
    samples[_LOGIT] = bound_logits(logits)
    return samples


def bound_logits(logits: F32) -> F32:
    """Return the logits within the regression's bounds, even those that are NaN."""
    return np.fmax(np.fmin(logits, LARGEST_LOGIT), -LARGEST_LOGIT)


def least_sample_share(terms: F32, inputs: int) -> float:
    """Return the smallest share of the examples that a regression with this variable should fit at its age."""
    age = float(terms[INPUTS : INPUTS + inputs, _AGE].min(initial=_MATURE_AGE))
    return _UNSAMPLED / max(age, _UNSAMPLED)


def add_terms_to_logits(values: F32, columns: I64, terms: F32, logits: F32) -> None:
    """Add each term's weight times its centered value to `logits` (float32[n]). NaN adds nothing.

    values: float32[n, any]. columns: int64[k], the column of each input. terms: float32[2 + k + stumps, 4].
    """
    scratch = np.empty((values.shape[1], BLOCK), np.float32)
    add_terms_in_blocks(values, columns, terms, logits, scratch)


class _RegressionFit:
    """A view of a variable and its state. Its terms are the logit, the linear inputs and the stumps."""

    def __init__(self, spec: StackedRegression, weights: F32, state: F32) -> None:
        self._variable = weights
        self._state = state
        self._link = spec.link
        self._is_eager = spec.is_eager
        self.ages = weights[INPUTS : INPUTS + spec.inputs, _AGE]
        self._stumps = weights[INPUTS + spec.inputs :]
        self._rows, self._linear, self._slopes, _ = _term_layout(spec)

        n = len(self._rows)
        self._target_moments = state[_HEAD : _HEAD + n]
        self._moments = state[_HEAD + n : _HEAD + n * (1 + n)].reshape(n, n)

    @property
    def _buffer(self) -> F32:
        return self._state[-_buffer_size(len(self.ages)) :].reshape(-1, BUFFERED)

    def copy_state(self, other: _RegressionFit, rows: Mapping[int, int]) -> None:
        """Copy the sums and buffered examples of another regression. `rows` maps its rows to those of this one."""
        # Term old[i] of the other regression becomes term new[i] of this one.
        term_of_row = {row: term for term, row in enumerate(self._rows.tolist())}
        old = []
        new = []
        for other_term, other_row in enumerate(other._rows.tolist()):
            if other_row in rows and rows[other_row] in term_of_row:
                old.append(other_term)
                new.append(term_of_row[rows[other_row]])

        self._state[:_HEAD] = other._state[:_HEAD]
        self._target_moments[new] = other._target_moments[old]
        self._moments[np.ix_(new, new)] = other._moments[np.ix_(old, old)]

        # Row 1 + i of a buffer belongs to row i of its variable, so the labels move with INTERCEPT.
        self._buffer[:] = MISSING
        self._buffer[_IMPORTANCE] = other._buffer[_IMPORTANCE]
        for row, values in enumerate(other._buffer[1:]):
            if row in rows:
                self._buffer[1 + rows[row]] = values

    def _centered_terms(self, buffer: F32, begin: int, end: int) -> tuple[F32, F32]:
        """Return the centered terms of some examples (float32[terms, n]), and the corrections of their logits."""
        x = np.empty((len(self._rows), end - begin), np.float32)
        write_centered(buffer, begin, self._rows, self._variable, x)
        return x, self._variable[INTERCEPT, WEIGHT] + self._variable[self._rows, WEIGHT] @ x

    def _loss(self, samples: F32) -> LinkLoss:
        return LinkLoss(self._link, samples[_LABEL], samples[_IMPORTANCE])

    @property
    def _noise_variance(self) -> float:
        return 1.0 if self._link == "logit" else max(self._variable.item(_NOISE), _LEAST_NOISE)

    def _test(self, loss: LinkLoss, logits: F32, corrections: F32) -> tuple[float, F32]:
        """Compare the corrections of new examples with no correction, and set the regression's influence.

        Returns the share of the old sums to keep, and the corrections at which to linearize the loss. These are 1 and
        `corrections`, unless a constant baseline beats the corrections by more than chance explains.
        """
        noise = self._noise_variance
        variable = self._variable
        plain_loss = loss.total(logits) / noise
        corrected_loss = loss.total(logits + corrections) / noise

        # If the corrections have recently lost more than chance explains, apply only their best share.
        steps = loss.count / len(logits)  # a sample stands for several steps
        deficit = _DEFICIT_DECAY**steps * variable[_DEFICIT] + corrected_loss - plain_loss
        variable[_DEFICIT] = min(deficit, 2 * _CHANCE_LOSS)  # so that one good step can end it
        if variable[_DEFICIT] > _CHANCE_LOSS:
            losses = [loss.total(logits + share * corrections) for share in _SHARES]
            variable[INFLUENCE] = _SHARES[np.argmin(losses)]

        # The baseline is no correction or, if that is better, the previous step's best constant. The base model
        # follows the level of numeric labels slowly, so it may have missed the same change as the regression.
        baseline = np.zeros_like(corrections)
        baseline_loss = plain_loss
        if self._link != "logit":
            offsets = np.full_like(logits, variable[_OFFSET])
            variable[_OFFSET] = loss.best_offset(logits)
            shifted_loss = loss.total(logits + offsets) / noise
            if shifted_loss < plain_loss:
                baseline = offsets
                baseline_loss = shifted_loss

        # Only labels outside the link's range have a negative loss, which would make the kept share a complex number.
        baseline_loss = max(baseline_loss, 0.0)
        if corrected_loss <= baseline_loss + _CHANCE_LOSS:
            return 1.0, corrections

        # The stream has changed. Halving the ages makes the workers send a larger share of their examples.
        self.ages[:] = np.minimum(self.ages, _MATURE_AGE) / 2
        kept_share = ((baseline_loss + _CHANCE_LOSS) / corrected_loss) ** steps
        return kept_share, baseline

    def add(self, buffer: F32, begin: int, end: int, stride: int) -> None:
        """Test the weights on some examples, linearize their loss, and add it to the sums."""
        samples = buffer[:, begin:end]
        loss = self._loss(samples)
        logits = samples[_LOGIT]
        x, corrections = self._centered_terms(buffer, begin, end)

        decay = _decay(loss.count)
        if self._state[_MASS]:
            kept_share, corrections = self._test(loss, logits, corrections)
            decay *= np.float32(kept_share)
        self._add_linearized(loss, logits, x, corrections, decay, stride)

    def add_if_harmless(self, samples: F32) -> float:
        """Add examples to empty sums, and return how many they stand for. Return 0 if the weights fail their test."""
        loss = self._loss(samples)
        logits = samples[_LOGIT]
        x, corrections = self._centered_terms(samples, 0, samples.shape[1])

        kept_share, _ = self._test(loss, logits, corrections)
        if kept_share < 1:
            return 0
        # Only the shard's sums could show which examples are influential, so all keep their curvature.
        self._add_linearized(loss, logits, x, corrections, decay=np.float32(1), stride=1)
        return loss.count if self._state[_MASS] else 0

    def packed_sums(self) -> F32:
        """Return the sums in the format of Summary.sums."""
        is_upper = ~np.tri(len(self._rows), k=-1, dtype=bool)
        return np.concatenate(
            [self._state[_MASS:_HEAD], self._target_moments, self._moments[is_upper]]
        )

    def merge(self, summary: Summary) -> None:
        """Add a worker's sums to these."""
        state = self._state
        decay = _decay(summary.examples)
        if self._link != "logit":
            old_mass = decay * state[_MASS]
            self._add_noise(
                summary.variable[_NOISE], old_mass / (old_mass + summary.sums[0]), decay
            )

        first_stump = INPUTS + len(self.ages)
        scratch = np.empty((2, len(self._rows)), np.float32)
        merge_sums(
            self._variable,
            state[_MASS:],
            summary.variable,
            summary.sums,
            self._rows,
            first_stump,
            decay,
            scratch,
        )
        self.ages += summary.examples

    def _add_noise(self, noise: float, old_share: np.float32, decay: np.float32) -> None:
        """Count new examples' noise by their share of the mass, or by the share that has faded if that is more."""
        rate = 1 - min(old_share, decay)
        self._variable[_NOISE] += (noise - self._variable[_NOISE]) * rate

    def _add_linearized(
        self, loss: LinkLoss, logits: F32, x: F32, corrections: F32, decay: np.float32, stride: int
    ) -> None:
        """Decay the sums, and add the loss of examples with the centered terms `x`, linearized at `corrections`."""
        state = self._state
        # With bounded logits, large weights cannot cause larger targets, and so cannot feed their own growth.
        corrections = np.clip(corrections, -LARGEST_LOGIT - logits, LARGEST_LOGIT - logits)
        errors, all_curvatures, noise = loss.derivatives(logits + corrections)
        # From here on, only the `chosen` examples have a curvature. All examples keep their errors.
        chosen, curvatures = self._sample_curvatures(x, all_curvatures, decay, stride)

        old_mass = decay * state[_MASS]
        target = decay * state[_TARGET]
        new_mass = old_mass + curvatures.sum()
        if new_mass < _LEAST_MASS:
            return
        if self._link != "logit":
            self._add_noise(noise, old_mass / new_mass, decay)

        # The sums stay centered on the current means, because uncentered sums would lose too much precision in float32.
        # The old examples' centered terms average 0, so only the new ones shift the means.
        sampled_x = x.take(chosen, axis=1)
        mean_shift = sampled_x @ (curvatures / new_mass)

        # The targets are e + h c. Shifting the center subtracts the shift times the sum of all old and new targets.
        targets = errors
        targets[chosen] += curvatures * corrections[chosen]
        target += targets.sum()
        self._target_moments *= decay
        self._target_moments += x @ targets - target * mean_shift

        # Each factor of the product below carries sqrt(h), so the product is sum(h x x^T) around the new means.
        sampled_x -= mean_shift[:, None]
        sampled_x *= np.sqrt(curvatures)
        self._moments *= decay
        self._moments += sampled_x @ sampled_x.T
        # The old examples were centered on the old means, so moving the center adds this term (parallel axis theorem).
        self._moments += np.outer(old_mass * mean_shift, mean_shift)

        self._variable[self._rows, MEAN] += mean_shift
        state[_MASS] = new_mass
        state[_TARGET] = target

    def _sample_curvatures(
        self, x: F32, curvatures: F32, decay: np.float32, stride: int
    ) -> tuple[I64, F32]:
        """Return the indexes of every `stride`-th example and of the influential ones, and their reweighted curvatures.

        A sample is enough, because curvatures only scale the steps, and all errors still count. It holds every example
        with a rare label or a rare input, whose error would overshoot without its curvature.
        """
        is_large = curvatures > _LARGE_CURVATURE * curvatures.mean()
        if stride > 1:
            # An example is influential if its reweighted curvature exceeds the precision of its own logit, estimated
            # from the diagonal.
            weight_variances = 1 / (decay * self._moments.diagonal() + self._prior_precisions())
            logit_variances = weight_variances.astype(np.float32) @ np.square(x)
            is_large |= stride * curvatures * logit_variances > 1

        is_on_stride = np.arange(len(curvatures)) % stride == 0
        chosen = np.flatnonzero(is_large | is_on_stride)
        return chosen, np.where(is_large, curvatures, stride * curvatures)[chosen]

    def _prior_precisions(self) -> F64:
        """Return the precision of each weight's prior, on the scale of the sums."""
        diagonal = self._moments.diagonal().astype(np.float64)
        first_stump = len(self._linear)  # term 0 is the logit, and the linear inputs lie between
        variances = diagonal / max(self._state.item(_MASS), _LEAST_MASS)
        prior = _PER_VARIANCE * (variances + _LEAST_VARIANCE)
        if self._is_eager:
            prior *= min(len(self._linear) / _MANY_TERMS, 1)
        prior[0] = _LOGIT_PRIOR
        prior[first_stump:] = _STUMP_PRIOR

        if self._link != "logit":
            prior[1:first_stump] *= _COUNT_PRIOR_FACTOR
            prior[self._slopes] = _SLOPE_PRIOR
        if self._is_eager:
            # A heavy-tailed prior: a term that has proved strong is shrunk less, as in one step of EM. A weight
            # counts as at most 1, or it could remove its own prior.
            bounded_weights = self._variable[self._rows[1:], WEIGHT].clip(-1, 1)
            prior[1:] /= 1 + prior[1:] * bounded_weights**2
        return prior * self._noise_variance + _ROUNDING * diagonal

    def solve_at_influence(self, *, is_exact: bool = True) -> None:
        """Call solve() for stored weights, which are scaled by the regression's influence."""
        influence = self._variable[INFLUENCE] or 1
        self._variable[:, WEIGHT] /= influence
        self.solve(is_exact=is_exact)
        self._variable[:, WEIGHT] *= influence

    def _exact_weights(self) -> F64:
        # The stumps are left out until the first ones are chosen.
        terms = len(self._rows) if self._stumps[:, INPUT].any() else len(self._linear)
        matrix = self._moments[:terms, :terms].astype(np.float64)
        matrix[np.diag_indices_from(matrix)] += self._prior_precisions()[:terms]
        return np.linalg.solve(matrix, self._target_moments[:terms])

    def _refined_weights(self) -> F32:
        weights: F32 = self._variable[self._rows, WEIGHT]
        priors = self._prior_precisions().astype(np.float32)
        residuals = self._target_moments - self._moments @ weights - priors * weights
        refine_weights(self._moments, priors, residuals, weights, _SWEEPS)
        return weights

    def solve(self, *, is_exact: bool = True) -> None:
        """Set the weights to the most probable ones. A failure keeps the weights, and restarts the sums.

        is_exact: If false, the weights only move toward those. This suffices after a small change of the sums.
        """
        state = self._state
        variable = self._variable
        with np.errstate(all="ignore"), suppress(np.linalg.LinAlgError):
            weights = self._exact_weights() if is_exact else self._refined_weights()
            intercept = state[_TARGET] / (
                state.item(_MASS) + _INTERCEPT_PRIOR * self._noise_variance
            )
            if np.abs(np.append(weights, intercept)).max() < LARGEST_INPUT:  # false for NaN
                variable[self._rows[: len(weights)], WEIGHT] = weights
                variable[INTERCEPT, WEIGHT] = intercept
                return

        # The matrix is singular, or the solution is too large or NaN.
        state[_MASS] = 0
        state[_TARGET] = 0
        self._target_moments[:] = 0
        self._moments[:] = 0

        variable[_FAILURES] += 1
        failures = int(variable[_FAILURES])
        if failures.bit_count() == 1:  # log only at powers of two
            logger.warning(
                "the stacked regression could not be solved (%d times so far); it keeps its last weights "
                "and is fitted again from the next examples, so nothing needs to be done",
                failures,
            )

    def replace_weak_stumps(self, samples: F32) -> None:
        """Replace the least useful stumps with those that fit the examples' remaining errors best."""
        first_stump = len(self._linear)
        _, corrections = self._centered_terms(samples, 0, BUFFERED)
        logits = samples[_LOGIT] + corrections
        noise = np.float32(self._noise_variance)

        # Removing a stump raises the loss in proportion to its squared weight times the precision of that weight.
        precisions = self._moments.diagonal()[first_stump:] + _STUMP_PRIOR * noise
        usefulness = self._stumps[:, WEIGHT] ** 2 * precisions
        weakest = np.argsort(usefulness, kind="stable")[:_STUMPS_PER_ROUND]

        errors, curvatures, _ = self._loss(samples).derivatives(logits)
        new_stumps = boost_stumps(samples, errors / noise, curvatures / noise)
        for stump, (input_index, threshold, mean) in zip(weakest, new_stumps, strict=False):
            # The columns are WEIGHT, MEAN, INPUT and THRESHOLD. A new stump starts without weight or sums.
            self._stumps[stump] = 0, mean, INPUTS + input_index, threshold
            term = first_stump + stump
            self._target_moments[term] = self._moments[term] = self._moments[:, term] = 0
        self.solve()


def warm_up_stacking() -> None:
    """Compile the kernels that fit and apply a regression, which a warm-up batch is too small to reach."""
    spec = StackedRegression(inputs=1, linear=(0,), stumps=1)
    weights = np.zeros(spec.shape, np.float32)
    state = np.zeros(spec.state_width(weights.size), np.float32)
    samples = np.ones((spec.sample_row_count(spec.shape), BUFFERED), np.float32)
    spec.merge(weights, state, samples)
    spec.merge(weights, state, spec.summarize(weights, samples))
    add_terms_to_logits(
        np.ones((1, 1), np.float32), np.zeros(1, np.int64), weights, np.ones(1, np.float32)
    )
