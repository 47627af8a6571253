"""Keep a module's parameters and optimizer state on its device (docs/design/parallel-training.md#layers-in-the-worker).

The update rules follow ps.dense.store and ps.kernels.optimize, so the shards can continue from the same state. They
differ only in rounding, and in not flushing tiny values to zero, which are slow only on CPUs.
"""

from __future__ import annotations

import math
from functools import cached_property
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.model.models.pytorch.module import import_torch
from trilith.ps.dense.store import StepSettings
from trilith.ps.device_array import DeviceArray
from trilith.ps.optimizers import AdaGrad, Adam, Momentum, Sgd

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from torch import Tensor

    from trilith.base.arrays import F32
    from trilith.ps.dense.spec import DenseSpec
    from trilith.ps.messages import DensePull

DEVICE_OPTIMIZERS = (Adam, AdaGrad, Momentum, Sgd)

# float32 counts Adam's steps exactly up to here.
_LAST_STEP = np.float32(2**24)
_LARGEST = float(np.finfo(np.float32).max)


class DeviceTensor(DeviceArray):
    """A tensor on a device. A gradient caches its summaries, because each one waits for the device."""

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor

    def largest_magnitude(self) -> float:
        return self._largest_magnitude

    def sum_of_squares(self) -> float:
        return self._sum_of_squares

    @cached_property
    def _largest_magnitude(self) -> float:
        return float(self.tensor.abs().max().cpu())

    @cached_property
    def _sum_of_squares(self) -> float:
        return float(self.tensor.square().sum().cpu())


class DeviceLayers:
    """A LayerStore on a torch.device. Each layer needs one of DEVICE_OPTIMIZERS, and a call of write_words()."""

    def __init__(self, layers: Iterable[DenseSpec], device: Any) -> None:
        self._specs = {layer.name: layer for layer in layers}
        self._device = device
        self._layers: dict[str, _DeviceLayer] = {}

    def pull(self, mode: DensePull) -> dict[str, F32]:
        if mode == "views":
            views = {name: DeviceTensor(layer.weights) for name, layer in self._layers.items()}
            return cast("dict[str, F32]", views)
        return {
            name: _copy_to_host(layer.weights).reshape(layer.spec.shape)
            for name, layer in self._layers.items()
        }

    def apply(self, grads: Mapping[str, F32]) -> None:
        settings = StepSettings.from_push(grads)
        for name in grads.keys() & self._layers.keys():
            gradient = cast("DeviceTensor", grads[name])
            self._layers[name].take_step(gradient.tensor.reshape(-1), settings)

    def read_words(self, name: str) -> F32:
        return self._layers[name].copy_words()

    def write_words(self, name: str, words: F32) -> None:
        self._layers[name] = _DeviceLayer(self._specs[name], words, self._device)


class _DeviceLayer:
    """One flat variable with its optimizer state.

    _state: The optimizer's tensors of the same size as the weights.
    _counts: The rest of the state, which is Adam's step count. It stays on the host, so that a step waits for nothing.
    """

    def __init__(self, spec: DenseSpec, words: F32, device: Any) -> None:
        self.spec = spec
        tensor_words = (1 + spec.optimizer.state_per_weight) * spec.size
        host = import_torch().from_numpy(as_kernel_input(words[:tensor_words]))
        self._tensors = host.to(device, copy=True)
        self._counts = words[tensor_words:].copy()
        self.weights, *self._state = self._tensors.split(spec.size)

    def copy_words(self) -> F32:
        return np.concatenate([self._tensors.numpy(force=True), self._counts])

    def take_step(self, gradient: Tensor, settings: StepSettings) -> None:
        optimizer = self.spec.optimizer
        if settings.clipping < 1:
            gradient = gradient * settings.clipping

        # Each rule returns the direction of the step, which the learning rate then scales.
        assert isinstance(optimizer, DEVICE_OPTIMIZERS)  # noqa: S101  # the model has checked it
        learning_rate = optimizer.learning_rate
        if isinstance(optimizer, Adam):
            direction = self._adam_direction(optimizer, gradient, settings.share)
            learning_rate *= math.sqrt(settings.share)
        elif isinstance(optimizer, AdaGrad):
            direction = self._adagrad_direction(optimizer, gradient)
        elif isinstance(optimizer, Momentum):
            direction = self._momentum_direction(optimizer, gradient)
        else:
            direction = gradient

        step_size = settings.warm_up * learning_rate
        if self.spec.weight_decay:
            self.weights.mul_(1 - min(1.0, step_size * self.spec.weight_decay))
        self.weights.sub_(direction, alpha=step_size)

    def _adam_direction(self, adam: Adam, gradient: Tensor, share: float) -> Tensor:
        """Update the moments for `share` of a full batch, as Adam.hyperparameters() describes."""
        means, squares = self._state
        self._counts[0] = min(self._counts[0] + np.float32(share), _LAST_STEP)
        steps = float(self._counts[0])

        beta2 = adam.beta2**share
        means.mul_(adam.beta1).add_(gradient, alpha=(1 - adam.beta1) * math.sqrt(share))
        squares.mul_(beta2).addcmul_(gradient, gradient, value=(1 - beta2) * share)

        mean_bias = 1 - adam.beta1 ** (steps / share)
        square_bias = 1 - adam.beta2**steps
        scale = (squares / square_bias).sqrt_().add_(adam.epsilon).mul_(mean_bias)
        direction: Tensor = means / scale
        return direction

    def _adagrad_direction(self, adagrad: AdaGrad, gradient: Tensor) -> Tensor:
        [squares] = self._state
        if adagrad.decay:
            squares.sub_(squares - adagrad.initial_accumulator, alpha=adagrad.decay)
        squares.addcmul_(gradient, gradient).clamp_(max=_LARGEST)
        direction: Tensor = gradient / squares.sqrt().add_(adagrad.epsilon)
        return direction

    def _momentum_direction(self, optimizer: Momentum, gradient: Tensor) -> Tensor:
        [velocity] = self._state
        velocity.mul_(optimizer.momentum).add_(gradient)
        direction: Tensor = velocity
        if optimizer.nesterov:
            direction = gradient.add(velocity, alpha=optimizer.momentum)
        return direction


def _copy_to_host(tensor: Tensor) -> F32:
    return np.array(tensor.numpy(force=True), np.float32)
