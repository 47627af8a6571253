"""Dense arrays that stay on an accelerator, such as the weights and gradients of a worker's layers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import F32


class DeviceArray(ABC):
    """A float32 array on a device. It stands in for a NumPy array in a mapping of dense weights or gradients.

    Only the model that uses the device reads its values. All other code needs at most these summaries.
    """

    @abstractmethod
    def largest_magnitude(self) -> float:
        """Return the largest absolute value, or NaN if any value is NaN."""

    @abstractmethod
    def sum_of_squares(self) -> float: ...


def sum_of_squares(array: F32 | DeviceArray) -> float:
    """Return the squared L2 norm of an array, without copying it from its device."""
    if isinstance(array, DeviceArray):
        return array.sum_of_squares()
    return float(np.vdot(array, array))
