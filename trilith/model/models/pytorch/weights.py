"""Give a PyTorch module the weights of each batch, without copying large layers (docs/design/pytorch.md)."""

from __future__ import annotations

import inspect
import re
from collections import Counter
from contextlib import nullcontext
from functools import cache
from types import FunctionType
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

import numpy as np
from xxhash import xxh3_128_digest

from trilith.base.allocator import keep_freed_memory
from trilith.base.arrays import as_kernel_input
from trilith.model.models.pytorch.device_layers import DeviceTensor
from trilith.model.models.pytorch.module import import_torch, intercept_calls, memory_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.base.arrays import F32

# Copying fewer weights takes less time than guarding the module's operations.
_LEAST_BORROWED = 1 << 19
# The PyTorch functions that write into a tensor, or that expose its memory to other libraries.
_WRITES = re.compile(
    r".*[^_]_(\..*)?"  # in-place operations, such as add_ and add_.Tensor
    r"|numpy|data_ptr|.*storage"
    r"|__(set|array|dlpack).*"
    r"|__i(add|sub|mul|\w*div|mod|pow)__"  # operators such as +=
)
_may_write = cache(_WRITES.fullmatch)
# The keyword arguments that make a function write into a tensor, unless they are None or False.
_WRITING_OPTIONS = ("out", "inplace", "max_norm")
# A mean gradient beyond this, of a parameter that is all zeros, comes from normalizing zeros. PyTorch divides those by
# an epsilon of 1e-8 or 1e-12.
_SINGULAR_GRADIENT = 1e3
# A process creates several models from one job. They share their initial weights, by name, shape and digest.
_initial_arrays: WeakValueDictionary[object, F32] = WeakValueDictionary()


class ModuleWeights:
    """The parameters of a module. On the CPU, a large module borrows its matrices from the loaded arrays.

    Those arrays may be a shard's or replica's own memory, and PyTorch has no read-only tensors. So the
    module's code must run within guard(), which copies a parameter before the first write to it.
    """

    def __init__(self, module: Any) -> None:
        self._torch = import_torch()
        self._module = module
        self._parameters = self._find_parameters()
        self.size = sum(parameter.numel() for parameter in self._parameters.values())
        # The names of the parameters that point at the loaded arrays. All other parameters get copies.
        self._borrowed = self._find_borrowable() if self.size >= _LEAST_BORROWED else set()
        # The parameter that borrowed each address. An entry stays when _move_view() copies its parameter, so that
        # writes to other views of that address are guarded too. Each load() and release() rebuilds this map.
        self._borrowers: dict[int, str] = {}
        # The names of the parameters that the last load() took from the device. Their gradients stay there too.
        self._on_device: set[str] = set()

        self.initial: dict[str, F32] = {}
        for name, parameter in self._parameters.items():
            array = parameter.numpy(force=True)
            array = np.ascontiguousarray(array) if name in self._borrowed else array.copy()
            key = name, array.shape, xxh3_128_digest(array.data)
            self.initial[name] = _initial_arrays.setdefault(key, array)
        # The parameters that started at zero, and that no batch has seen with other values.
        self._at_zero = {name for name, array in self.initial.items() if not array.any()}
        self.release()

    def move_to(self, device: Any) -> None:
        """Move the module to a torch.device. PyTorch may replace the parameters when it does."""
        if device.type != "cpu":
            self._module.to(device)
            self._parameters = self._find_parameters()
            self._borrowed = set()
            if self._parameters.keys() != self.initial.keys():
                raise ValueError("this device unties shared parameters; share their layer instead")

    def load(self, arrays: Sequence[F32]) -> None:
        """Set the parameters, in the order of `initial`. The arrays must not change until release()."""
        by_name = dict(zip(self._parameters, arrays, strict=True))
        self._on_device = {
            name for name, array in by_name.items() if isinstance(array, DeviceTensor)
        }
        self._set_parameters(by_name.items())

    def is_trained(self, arrays: Sequence[F32]) -> bool:
        """Return whether some trainable parameter differs from its initial value, or the module has none.

        arrays: Begins with the parameters, in the order of `initial`.
        """
        values = dict(zip(self.initial, arrays, strict=False))
        trainable = [
            name for name, parameter in self._parameters.items() if parameter.requires_grad
        ]
        is_initial = all(np.array_equal(values[name], self.initial[name]) for name in trainable)
        return not (trainable and is_initial)

    def release(self) -> None:
        """Drop the references to the loaded arrays."""
        self._set_parameters((name, self.initial[name]) for name in self._borrowed)

    def guard(self) -> Any:
        """Return a context manager in which PyTorch's functions do not modify the loaded arrays."""
        return intercept_calls(self._call_guarded) if self._borrowers else nullcontext()

    def gradients(self, objective: Any, leaves: Sequence[Any]) -> tuple[list[F32], dict[str, F32]]:
        """Differentiate a scalar by `leaves` and by the trained parameters. The caller may modify the results."""
        if self._borrowed:
            keep_freed_memory()  # otherwise each batch's gradients fault in new pages

        autograd = self._torch.autograd
        trained = {
            name: parameter
            for name, parameter in self._parameters.items()
            if parameter.requires_grad and parameter.numel()
        }
        tensors = [*leaves, *trained.values()]
        # The first entry is the output of grad(), and the others are its inputs.
        ends = [objective, *tensors]
        if self._borrowers:  # given tensors, grad() would run backward hooks outside the guard
            ends = [*map(autograd.graph.get_gradient_edge, ends)]
        with self.guard():
            gradients = autograd.grad(ends[:1], ends[1:], allow_unused=True)

        arrays: list[Any] = []
        used_addresses = set()
        names = [*(None for _ in leaves), *trained]
        for name, tensor, raw in zip(names, tensors, gradients, strict=True):
            gradient = raw
            if name in self._at_zero and raw is not None:
                gradient = self._bounded_at_zero(name, raw)
            if name in self._on_device:
                dense = self._torch.zeros_like(tensor) if gradient is None else gradient.to_dense()
                arrays.append(DeviceTensor(dense.detach().float()))
                continue

            dense = self._torch.zeros(tensor.shape) if gradient is None else gradient.to_dense()
            dense = dense.contiguous().cpu()
            if memory_of(dense) in used_addresses:  # the terms of a sum share one gradient
                dense = dense.clone()
            used_addresses.add(memory_of(dense))
            arrays.append(np.atleast_1d(dense.numpy(force=True)))
        return arrays[: len(leaves)], dict(zip(trained, arrays[len(leaves) :], strict=True))

    def _bounded_at_zero(self, name: str, gradient: Any) -> Any:
        """Return a parameter's gradient, scaled to at most 1 if it is huge while the parameter is still all zeros.

        A layer whose bias is zero passes the zeros of a stand-in on. If the module then normalizes them, the bias gets
        a gradient that would freeze it under Adam, and ruin it under SGD. One ordinary step ends that state.
        """
        if self._parameters[name].detach().any():
            self._at_zero.remove(name)
            return gradient
        dense = gradient.to_dense()
        largest = dense.abs().max()
        return dense / largest if largest > _SINGULAR_GRADIENT else gradient

    def _set_parameters(self, arrays: Iterable[tuple[str, F32 | DeviceTensor]]) -> None:
        """Point the borrowed parameters at their arrays, and copy the arrays of the other parameters."""
        self._borrowers = {}
        for name, array in arrays:
            if isinstance(array, DeviceTensor):
                parameter = self._parameters[name]
                parameter.detach().copy_(array.tensor.reshape(parameter.shape))
                continue

            values = self._torch.from_numpy(as_kernel_input(array))
            if name in self._borrowed:
                self._parameters[name].data = values
                self._borrowers[memory_of(values)] = name
            else:
                self._parameters[name].detach().copy_(values)

    def _find_parameters(self) -> dict[str, Any]:
        return dict(self._module.named_parameters("module"))

    def _find_borrowable(self) -> set[str]:
        """Return the names of the matrices, except those of which the module keeps a view."""
        torch = self._torch
        layers = [*self._module.modules()]
        if any(map(has_compiled_code, layers)):
            return set()  # the guard does not see its operations

        # Collect the layers' attributes, and the contents of their dicts and lists.
        kept = [value for layer in layers for value in vars(layer).values()]
        kept += [item for value in kept if isinstance(value, dict) for item in value.values()]
        kept += [item for value in kept if isinstance(value, list | tuple) for item in value]

        # A parameter itself counts once, through its layer's dict of parameters. Any other tensor there is a view.
        tensors_at_address = Counter(map(memory_of, set(filter(torch.is_tensor, kept))))
        matrices = {
            name: parameter
            for name, parameter in self._parameters.items()
            if parameter.ndim > 1 and parameter.numel()
        }
        return {
            name for name, matrix in matrices.items() if tensors_at_address[memory_of(matrix)] == 1
        }

    def _call_guarded(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Run an intercepted PyTorch function. If it may write, first copy the borrowed tensors among its arguments."""
        options = map(kwargs.get, _WRITING_OPTIONS)
        if _may_write(func.__name__) or any(
            option is not None and option is not False for option in options
        ):
            self._copy_borrowed([*args, *kwargs.values()])
        return func(*args, **kwargs)

    def _copy_borrowed(self, values: Iterable[Any]) -> None:
        """Move any borrowed tensors among `values` to their parameters' own memory, which later loads also use."""
        for value in values:
            if isinstance(value, list | tuple):
                self._copy_borrowed(value)
            elif self._torch.is_tensor(value):
                name = self._borrowers.get(memory_of(value))
                if name is not None:
                    self._move_view(value, name)

    def _move_view(self, view: Any, name: str) -> None:
        """Give a parameter its own copy of its values, and point a view of the borrowed memory at that copy."""
        parameter = self._parameters[name]
        if name in self._borrowed:
            self._borrowed.remove(name)
            parameter.data = parameter.data.clone()

        layout = view.shape, view.stride(), view.storage_offset()
        view.data = parameter.data.view(view.dtype).as_strided(*layout)


def has_compiled_code(layer: Any) -> bool:
    """Return whether a layer, its class or its file has a result of torch.compile()."""
    scopes = (layer, type(layer), inspect.getmodule(type(layer)) or layer)
    for scope in scopes:
        for value in (scope, *vars(scope).values()):
            if type(value) is FunctionType and "get_compiler_config" in vars(value):
                return True
    return False
