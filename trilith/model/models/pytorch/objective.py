"""Find out what a module's own loss optimizes, by calling it on synthetic batches (docs/design/models.md#objective)."""

from functools import cache
from typing import Any, Literal

import numpy as np

from trilith.model.models.pytorch.loss import ModuleLoss, Targets
from trilith.model.models.pytorch.module import ModuleSpec, import_torch, seeded_rng

# The batch has four slates, each with one positive example.
_SLATES, _POSITIONS = np.divmod(np.arange(20), 5)
_LOG_ODDS = np.log(1 / 4)
# A calibrated loss pulls logits back from this distance, with at least this share of its gradient. The log loss
# alone has a share of 0.1, so it must supply about a tenth of a mixed loss's gradient.
_SHIFT, _LEAST_SHARE = 0.2, 0.01
_CERTAIN_LOGIT = 10.0


@cache
def find_objective(
    spec: ModuleSpec, label: int, *, of_numbers: bool
) -> Literal["prediction", "ranking", "retrieval"]:
    """Return the objective of the label with this index. Raises ModelOptionsError."""
    torch, module = import_torch(), spec.create_module().train()
    loss = ModuleLoss(spec, module)
    if "items" in loss.arguments:
        return "retrieval"
    with seeded_rng(0), torch.enable_grad():
        extras = spec.outputs(module, [*map(torch.tensor, spec.synthetic_inputs(len(_SLATES)))])[1]

    def evaluate(values: Any, logit: float = _LOG_ODDS) -> tuple[float, Any]:
        # Earlier labels are surely 1 and later ones 0, so that a funnel's loss reduces to this label's.
        labels = np.tile(np.arange(spec.labels) < label, (len(_SLATES), 1)).astype(np.float32)
        logits = torch.tensor(_CERTAIN_LOGIT * (2 * labels - 1))
        labels[:, label], logits[:, label] = values, logit
        targets = Targets(labels, np.ones_like(labels), _SLATES)
        with seeded_rng(0), torch.enable_grad():
            total = loss(logits.requires_grad_(), extras, targets)
        return total.item(), torch.autograd.grad(total, logits)[0][:, label]

    mixed, gradient = evaluate(_POSITIONS == 0)
    negative = evaluate(0)[0]
    positive = evaluate(1)[0]
    if negative == mixed == positive:
        return "retrieval"
    if not gradient.any():  # the loss uses only the extras, which cannot be shifted
        return "prediction" if negative else "retrieval" if positive else "ranking"
    if of_numbers:  # a robust or quantile loss does not aim at the mean, so any pull counts
        pulls = [abs(gradient.sum())]
    else:
        pulls = [s * evaluate(_POSITIONS == 0, _LOG_ODDS + s * _SHIFT)[1].sum() for s in (-1, 1)]
    return "ranking" if min(pulls) < _LEAST_SHARE * gradient.abs().sum() else "prediction"
