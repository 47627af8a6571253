"""Look up and build optimizers by the names that job files use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trilith.base.errors import OptimizerSettingError
from trilith.ps.optimizers.adaptive import AdaGrad, Adam, RowwiseAdaGrad, SplitAdaGrad
from trilith.ps.optimizers.descent import Momentum, Sgd
from trilith.ps.optimizers.ftrl import FtrlProximal, GroupLassoFtrl
from trilith.ps.optimizers.kalman import Kalman
from trilith.ps.optimizers.spec import configurable_fields

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.optimizers.spec import Optimizer

OPTIMIZERS: Mapping[str, type[Optimizer]] = {
    optimizer.name: optimizer
    for optimizer in (
        AdaGrad,
        Adam,
        FtrlProximal,
        GroupLassoFtrl,
        Kalman,
        Momentum,
        RowwiseAdaGrad,
        Sgd,
        SplitAdaGrad,
    )
}


def optimizer_from_mapping(settings: Mapping[str, object]) -> Optimizer:
    """Build an optimizer from {"kind": name, key: value, ...}, using defaults for omitted keys.

    Raises SpecError for an unknown kind or key, or for a value of the wrong type or out of range.
    """
    kind = settings.get("kind")
    if not isinstance(kind, str) or kind not in OPTIMIZERS:
        raise OptimizerSettingError(
            f"unknown optimizer kind {kind!r}; set it to one of {', '.join(OPTIMIZERS)}", ["kind"]
        )

    optimizer = OPTIMIZERS[kind]
    fields = configurable_fields(optimizer)
    values: dict[str, Any] = {}
    for key, value in settings.items():
        if key == "kind":
            continue
        if key not in fields:
            raise OptimizerSettingError(
                f"optimizer {kind} has no setting {key!r}; it takes {', '.join(fields)}", [key]
            )

        wants_bool = isinstance(fields[key].default, bool)
        is_bool = isinstance(value, bool)
        if is_bool != wants_bool or not isinstance(value, (bool, int, float)):
            wanted = "true or false" if wants_bool else "a number"
            raise OptimizerSettingError(
                f"optimizer {kind}: {key} is {value!r}; set it to {wanted}", [key]
            )
        values[key] = value if wants_bool else float(value)
    return optimizer(**values)
