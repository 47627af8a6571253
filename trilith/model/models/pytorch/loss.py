"""Call the `loss` method of a user's PyTorch module (docs/guides/pytorch.md#your-own-loss)."""

from __future__ import annotations

import inspect
import logging
from contextvars import ContextVar
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.model.models.pytorch.inputs import ModuleItems
from trilith.model.models.pytorch.module import import_torch, method_signature, uncompiled

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, I64
    from trilith.model.models.pytorch.module import ModuleSpec

logger = logging.getLogger(__name__)

OPTIONAL_ARGUMENTS = frozenset({"weights", "slates", "extras", "items"})
# A live stream may begin with some examples that are alone in their slates.
_MOST_SINGLES = 1_000
# The value of the latest loss in this thread, as a scalar tensor.
LATEST_LOSS: ContextVar[Any] = ContextVar("latest_loss")


class Targets(NamedTuple):
    """A batch's labels and their weights, both float32[n, labels], each example's slate, and the sampled items."""

    labels: F32
    weights: F32
    slates: I64 | None = None
    items: ModuleItems | None = None


def loss_arguments(module_class: Any) -> frozenset[str] | None:
    """Return the optional arguments that a class's loss() takes, or None if it has no such method that can be called."""
    method = getattr(module_class, "loss", None)
    if not inspect.isroutine(method):
        return None

    signature = method_signature(method)
    names = OPTIONAL_ARGUMENTS.intersection(signature.parameters)
    takes_self = inspect.isfunction(inspect.getattr_static(module_class, "loss"))
    positional = ("self", "logits", "labels") if takes_self else ("logits", "labels")
    try:
        signature.bind(*positional, **dict.fromkeys(names))
    except TypeError:
        return None
    return names


def _synthetic_items(spec: ModuleSpec, n: int) -> ModuleItems:
    """Return the argument `items` for n synthetic examples, each with an item of its own."""
    torch = import_torch()
    sampled = 7
    ids = torch.arange(n + sampled)
    histories = {
        name: ids[:n, None].repeat(1, size) for name, size in spec.shapes.histories.items()
    }
    x = spec.inputs([*map(torch.from_numpy, spec.synthetic_inputs(sampled))])
    return ModuleItems(ids[:n], histories, ids[n:], torch.zeros(len(ids)).log_softmax(0), lambda: x)


class ModuleLoss:
    """Computes a module's own loss as a sum over the batch."""

    def __init__(self, spec: ModuleSpec, module: Any) -> None:
        self._spec = spec
        self._module = module
        self.arguments = loss_arguments(type(uncompiled(module))) or frozenset()
        self._examples = 0
        self._has_slates = False

    def __call__(self, logits: Any, extras: Any, targets: Targets) -> Any:
        """Return the loss of `logits` ([n, labels]) as a scalar tensor. Raises ModelOptionsError."""
        torch = import_torch()
        n = len(logits)
        self._check_targets(targets)

        # ModuleSpec.outputs() runs a single example twice, so its extras have two rows.
        rows = np.arange(max(n, 2)) % n
        # Slates are numbered from 0. By default, each row is alone in its slate.
        slates = np.arange(len(rows))
        if n > 1 and targets.slates is not None:
            slates = np.unique(targets.slates, return_inverse=True)[1]
        labels, weights, slates = (
            torch.from_numpy(array).to(logits.device)
            for array in (np.nan_to_num(targets.labels[rows]), targets.weights[rows], slates)
        )

        logits = logits.repeat(len(rows) // n, 1)
        if "weights" not in self.arguments:  # the loss cannot apply them, so scale its gradient
            logits.register_hook(lambda gradient: gradient * weights)

        offered = {"weights": weights, "slates": slates, "extras": extras, "items": targets.items}
        if "items" in self.arguments and targets.items is None:  # a startup check has none
            offered["items"] = _synthetic_items(self._spec, len(rows))
        advice = ". It gets logits and labels, both [n, labels]; rename it to use the label's loss"
        with self._spec.translate_errors("failed in loss()", advice):
            arguments = {name: offered[name] for name in self.arguments}
            loss = torch.as_tensor(self._module.loss(logits, labels, **arguments)).sum()

        # Convert a mean to a sum. If the loss is already a sum, halve it for a single example, which ran twice.
        loss = loss * (n if self._spec.averages_loss else n / len(rows))
        LATEST_LOSS.set(loss.detach())
        # The second term gives a constant loss, as for a batch without pairs, a gradient of zero.
        return loss + 0 * logits.sum()

    def _check_targets(self, targets: Targets) -> None:
        self._examples += len(targets.labels)
        self._has_slates |= targets.slates is not None
        if "slates" in self.arguments and not self._has_slates and self._examples > _MOST_SINGLES:
            warn_once(
                f"{self._spec.path} has a loss() that takes slates, but each example so far is alone in its slate. "
                "Set slates.column (in a feed, use join), and keep the records of a slate together"
            )
        if "weights" not in self.arguments and (targets.weights != 1).any():
            warn_once(
                f"{self._spec.path} has a loss() without the argument `weights`, so weights and missing labels only "
                "scale each logit's gradient. Add that argument if the loss combines several examples or labels"
            )


def synthetic_loss(spec: ModuleSpec, module: Any, tensors: Sequence[Any]) -> Any:
    """Run a module on synthetic inputs. Return its own loss for synthetic labels, or else the sum of its logits."""
    logits, extras = spec.outputs(module, tensors)
    if not spec.has_loss:
        return logits.sum()

    labels = np.zeros(logits.shape, np.float32)
    labels[::2] = 1
    slates = np.arange(len(labels)) // 2
    return ModuleLoss(spec, module)(logits, extras, Targets(labels, np.ones_like(labels), slates))


@cache
def warn_once(message: str) -> None:
    logger.warning("%s", message)
