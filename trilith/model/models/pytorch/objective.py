"""Find out what a module's own loss optimizes, by calling it on synthetic batches (docs/design/models.md#objective)."""

from functools import cache
from typing import Any, Literal

import numpy as np

from trilith.base.module_calls import describes_module
from trilith.model.models.pytorch.loss import ModuleLoss, Targets
from trilith.model.models.pytorch.module import ModuleSpec, import_torch, seeded_rng

# The batch has four slates, each with one positive example.
_SLATES, _POSITIONS = np.divmod(np.arange(20), 5)
# This is the calibrated logit of that batch, which has one positive for every four negatives.
_LOG_ODDS = np.log(1 / 4)
# If all logits are shifted by _SHIFT, a calibrated loss pulls them back with at least _LEAST_SHARE of the size of its
# gradient. The log loss alone has a share of 0.1, so it must supply about a tenth of a mixed loss's gradient.
_SHIFT = 0.2
_LEAST_SHARE = 0.01
_CERTAIN_LOGIT = 10.0


@describes_module
@cache
def find_objective(
    spec: ModuleSpec, label: int, *, of_numbers: bool
) -> Literal["prediction", "ranking", "retrieval"]:
    """Return the objective of the label with this index. Raises ModelOptionsError."""
    torch = import_torch()
    module = spec.create_module().train()
    loss = ModuleLoss(spec, module)
    if "items" in loss.arguments:
        return "retrieval"

    with seeded_rng(0), torch.enable_grad():
        extras = spec.outputs(module, [*map(torch.tensor, spec.synthetic_inputs(len(_SLATES)))])[1]

    def evaluate(values: Any, logit: float = _LOG_ODDS) -> tuple[float, Any]:
        """Return the loss and its gradient by this label's logits, if they all equal `logit`.

        values: This label for each example, or one value for all.
        """
        # Earlier labels are surely 1 and later ones 0, so that a funnel's loss reduces to this label's.
        labels = np.tile(np.arange(spec.labels) < label, (len(_SLATES), 1)).astype(np.float32)
        logits = torch.tensor(_CERTAIN_LOGIT * (2 * labels - 1))
        labels[:, label] = values
        logits[:, label] = logit
        targets = Targets(labels, np.ones_like(labels), _SLATES)
        with seeded_rng(0), torch.enable_grad():
            total = loss(logits.requires_grad_(), extras, targets)
        return total.item(), torch.autograd.grad(total, logits)[0][:, label]

    is_first = _POSITIONS == 0
    mixed_loss, gradient = evaluate(is_first)
    negative_loss, _ = evaluate(0)
    positive_loss, _ = evaluate(1)
    if negative_loss == mixed_loss == positive_loss:  # the loss ignores the label
        return "retrieval"

    # A loss that uses only the extras has no logits to shift, so judge it by the labels that it needs.
    if not gradient.any():
        # A prediction loss is nonzero with only negatives, and a retrieval loss with only positives. Ranking needs
        # both.
        if negative_loss:
            return "prediction"
        return "retrieval" if positive_loss else "ranking"

    # A ranking loss does not change if all logits shift alike, whereas a prediction loss pulls them back.
    if of_numbers:  # a robust or quantile loss does not aim at the mean, so any pull counts
        pull = abs(gradient.sum())
    else:
        _, too_low = evaluate(is_first, _LOG_ODDS - _SHIFT)
        _, too_high = evaluate(is_first, _LOG_ODDS + _SHIFT)
        pull = min(-too_low.sum(), too_high.sum())
    return "ranking" if pull < _LEAST_SHARE * gradient.abs().sum() else "prediction"
