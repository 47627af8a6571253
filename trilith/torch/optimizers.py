"""Choose a table's optimizer from the embedding's settings and the PyTorch optimizer that steps it."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import torch

from trilith.base.errors import SpecError
from trilith.ps.optimizers import (
    OPTIMIZERS,
    AdaGrad,
    Adam,
    FtrlProximal,
    Kalman,
    Momentum,
    Sgd,
    configurable_fields,
    optimizer_from_mapping,
)
from trilith.ps.optimizers.adaptive import UncorrectedAdam
from trilith.ps.optimizers.spec import SMALLEST_DENOMINATOR, SMALLEST_RATE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.optimizers import Optimizer

# The Kalman optimizer needs the predictions of a built-in model.
_NAMES = [name for name in OPTIMIZERS if name != Kalman.name]


class _SparseAdam(UncorrectedAdam):
    """The name under which embeddings pickle this optimizer."""

    __slots__ = ()


def build_optimizer(optimizer: str | Mapping[str, Any]) -> tuple[Optimizer, float | None]:
    """Build an optimizer from a name or mapping. Also return its learning rate, if that is fixed."""
    settings: Mapping[str, Any] = {"kind": optimizer} if isinstance(optimizer, str) else optimizer
    if not hasattr(settings, "get") or settings.get("kind") not in _NAMES:
        raise SpecError(
            f"optimizer is {optimizer!r}; set it to one of {', '.join(_NAMES)}, or leave it out to "
            "follow your PyTorch optimizer"
        )

    built = optimizer_from_mapping(settings)
    # FTRL derives its weights from alpha, so a schedule would rescale them.
    rate = built.alpha if isinstance(built, FtrlProximal) else settings.get("learning_rate")
    return built, rate


def optimizer_settings(optimizer: Optimizer) -> dict[str, Any]:
    """Return the mapping from which optimizer_from_mapping() builds an optimizer with the same state."""
    keys = configurable_fields(OPTIMIZERS[optimizer.name])
    return {"kind": optimizer.name, **{key: getattr(optimizer, key) for key in keys}}


def clamp_rate(lr: float) -> float:
    """Raise a learning rate near 0, which schedulers produce, to the smallest that a table accepts."""
    return SMALLEST_RATE if 0.0 <= lr < SMALLEST_RATE else lr


def matching_optimizer(
    source: torch.optim.Optimizer, group: Mapping[str, Any], lr: float, step: int
) -> Optimizer:
    """Return the equivalent of a PyTorch optimizer at its step-th step. Raises SpecError if there is none."""
    unsupported = [key for key in ("dampening", "amsgrad") if group.get(key)]
    if not unsupported:
        if isinstance(source, torch.optim.SGD):
            if not group["momentum"]:
                return Sgd(clamp_rate(lr))
            return Momentum(clamp_rate(lr), float(group["momentum"]), bool(group["nesterov"]))

        if isinstance(source, torch.optim.Adagrad):
            return AdaGrad(
                clamp_rate(lr / (1 + (step - 1) * group["lr_decay"])),
                float(group["initial_accumulator_value"]),
                max(float(group["eps"]), SMALLEST_DENOMINATOR),
            )

        if isinstance(source, (torch.optim.Adam, torch.optim.AdamW, torch.optim.SparseAdam)):
            beta1, beta2 = map(float, group["betas"])
            epsilon = max(float(group["eps"]), SMALLEST_DENOMINATOR)
            if not isinstance(source, torch.optim.SparseAdam):
                return Adam(clamp_rate(lr), beta1, beta2, epsilon)
            corrected = lr * math.sqrt(1 - beta2**step) / (1 - beta1**step)
            return _SparseAdam(clamp_rate(corrected), beta1, beta2, epsilon)

    name = " with ".join([type(source).__name__, *unsupported])
    raise SpecError(
        f"Trilith has no sparse equivalent of {name}; create the embedding with optimizer= one of "
        f"{', '.join(_NAMES)}"
    )
