"""The kernel of model.stages.floor, which compares a model with the running base rate (docs/design/optimizers.md#floor).

While the base rate predicts better than the model, the floor is engaged, and shrinks predictions toward it:

    logit(shrunk) = logit(rate) + slope * (logit(prediction) - logit(rate))

The slope is 1 while the floor is released, and is fitted to the labels while it is engaged.
"""

import math

import numpy as np

from trilith.base.arrays import F32
from trilith.base.jit.decorators import gil_kernel, inlined, with_signature

# The elements of `state`. COUNT is the total weight of the labels, and RATE is their mean. ODDS is the likelihood ratio
# of the base rate to the model. CURVATURE is that of the loss in the SLOPE, and is 0 unless the floor is engaged.
COUNT, RATE, ODDS, SLOPE, CURVATURE = range(5)
# The rows of the samples. JOINED is 1 for an example that is predicted together with the previous one.
PREDICTION, LABEL, WEIGHT, JOINED = range(4)
# The rows of a change: the state that a worker pulled, its trained copy, and the retention of each element.
PULLED, TRAINED, RETENTION = range(3)
# The floor engages at these odds, and lets go at even odds. The bounds limit how long old evidence counts.
_ENGAGING_ODDS, _LEAST_ODDS, _MOST_ODDS = np.array([20, 1e-30, 1e6], np.float32)
# A model loses to the base rate if its best slope is below 0.5. A positive slope keeps the ranking.
_FIRST_SLOPE, _LEAST_SLOPE, _FIRST_CURVATURE, _MOST_CURVATURE = 0.25, 0.01, 16.0, 500.0
# The base rate averages about _HORIZON labels at most. Probabilities are clamped to [_LEAST, _MOST].
_ONE, _HORIZON, _LEAST, _MOST = np.array([1, 1e6, 1e-12, 1 - 1e-7], np.float32)


@inlined
def _release_or_engage(state: F32, odds: float) -> None:
    if odds < _ONE:
        state[SLOPE], state[CURVATURE] = 1.0, 0.0
    elif odds > _ENGAGING_ODDS and not state[CURVATURE]:
        state[SLOPE], state[CURVATURE] = _FIRST_SLOPE, _FIRST_CURVATURE


@with_signature(matrices="samples")
@gil_kernel
def train_floor(state: F32, samples: F32) -> bool:
    """Correct each prediction of `samples` (float32[4, n]) in place, and then train `state` on its label.

    Return whether the odds have passed one of their bounds, which erases the evidence from before these samples.
    """
    has_passed_bound = False
    count = state[COUNT]
    running_rate = state[RATE]
    odds = state[ODDS]

    for i in range(samples.shape[1]):
        # Examples that are predicted together form a group. `rate` and `slope` keep their values from the start of the
        # group, so no example sees another's label. `running_rate` and state[SLOPE] change with every example.
        if i == 0 or not samples[JOINED, i]:
            rate = min(max(running_rate, _LEAST), _MOST)
            slope = state[SLOPE]
        if math.isnan(samples[PREDICTION, i]):
            continue
        label = samples[LABEL, i]
        weight = samples[WEIGHT, i]
        prediction = min(max(samples[PREDICTION, i], _LEAST), _MOST)

        # Shrink the prediction if the group's slope is below 1, and fit the slope if the floor is engaged. Either can
        # hold without the other, because the floor can change within a group, and the fitted slope can reach 1.
        if slope < _ONE or state[CURVATURE]:
            inverse_rate_odds = (_ONE - rate) / rate
            logit_gap = math.log(prediction / (_ONE - prediction) * inverse_rate_odds)
            shrunk = _ONE / (_ONE + inverse_rate_odds * math.exp(-slope * logit_gap))
            samples[PREDICTION, i] = shrunk if slope < _ONE else samples[PREDICTION, i]
            if state[CURVATURE]:  # one online Newton step, linearized at `slope`
                added_curvature = weight * shrunk * (_ONE - shrunk) * logit_gap * logit_gap
                # The negative gradient is computed at `slope`, and then carried over to state[SLOPE].
                slope_lag = slope - state[SLOPE]
                descent = weight * (label - shrunk) * logit_gap + added_curvature * slope_lag
                step = descent / (state[CURVATURE] + added_curvature)
                state[SLOPE] = min(max(state[SLOPE] + step, _LEAST_SLOPE), 1.0)
                state[CURVATURE] = min(state[CURVATURE] + added_curvature, _MOST_CURVATURE)

        # The ratio is rate / prediction for a positive, and (1 - rate) / (1 - prediction) for a negative.
        likelihood_ratio = (_ONE - label - rate) / (_ONE - label - prediction)
        odds *= (
            likelihood_ratio if weight == _ONE else math.exp(weight * math.log(likelihood_ratio))
        )
        has_passed_bound |= (odds < _LEAST_ODDS) | (odds > _MOST_ODDS)
        odds = min(max(odds, _LEAST_ODDS), _MOST_ODDS)
        _release_or_engage(state, odds)

        running_rate += weight / (count + weight) * (label - running_rate)
        count = min(count + weight, _HORIZON)

    state[COUNT], state[RATE], state[ODDS] = count, running_rate, odds
    return has_passed_bound


@with_signature(matrices="change")
@gil_kernel
def merge_floor(state: F32, change: F32) -> None:
    """Merge a worker's change (float32[3, 5]) into `state`. If that still is the pulled state, it becomes the trained one.

    The count and the rate become trained + retention * (current - pulled), and so does the logarithm of the odds.
    """
    pulled = change[PULLED]
    trained = change[TRAINED]
    retention = change[RETENTION]

    count = trained[COUNT] + retention[COUNT] * (state[COUNT] - pulled[COUNT])
    state[COUNT] = min(max(count, _ONE), _HORIZON)
    rate = trained[RATE] + retention[RATE] * (state[RATE] - pulled[RATE])
    state[RATE] = min(max(rate, 0.0), 1.0)

    odds = np.float64(trained[ODDS])
    if retention[ODDS]:
        odds *= np.float64(state[ODDS]) / max(pulled[ODDS], _LEAST_ODDS)
    state[ODDS] = min(max(odds, _LEAST_ODDS), _MOST_ODDS)

    # The slope follows the last few thousand labels, so the latest fit is as good as a merge of all.
    was_engaged = pulled[CURVATURE] > 0 or trained[CURVATURE] > 0
    if was_engaged:
        state[SLOPE] = min(max(trained[SLOPE], _LEAST_SLOPE), 1.0)
        state[CURVATURE] = max(trained[CURVATURE], 0.0)
    _release_or_engage(state, state[ODDS])
