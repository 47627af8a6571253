"""Identify the ONNX graph of a PyTorch module without exporting it (docs/design/pytorch.md#export)."""

from __future__ import annotations

import inspect
import re
from contextlib import suppress
from dataclasses import replace
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import TYPE_CHECKING, Any

from xxhash import xxh3_128

from trilith.base.job_code.pinning import read_source
from trilith.model.models.pytorch.module import import_torch, intercept_calls, persistent_buffers

if TYPE_CHECKING:
    from trilith.model.models.pytorch.module import ModuleSpec

# The size of the synthetic batch on which a module is traced.
TRACED_EXAMPLES = 7


def graph_key(spec: ModuleSpec) -> str:
    """Return a hash of everything that determines a module's graph. Raises ModelOptionsError."""
    unshared = _hash_module(replace(spec, context=frozenset(), sharing=None))
    return xxh3_128(repr([unshared, sorted(spec.context), spec.sharing]).encode()).hexdigest()


@cache
def _hash_module(spec: ModuleSpec) -> str:
    module = spec.create_module()
    digest = xxh3_128(repr([spec.path, spec.arguments, _operations(spec, module)]).encode())
    for library in ("torch", "onnxscript", "onnxruntime"):
        with suppress(PackageNotFoundError):  # the export reports it
            digest.update(version(library).encode())

    # The source also covers branches that run only in an export.
    files = sorted(Path(__file__).parent.glob("*.py"))
    for layer in module.modules():
        with suppress(OSError, TypeError):  # a class may have no file
            files.append(Path(inspect.getfile(type(layer))))
    for file in dict.fromkeys(files):
        with suppress(OSError):
            digest.update(read_source(file))
    return digest.hexdigest()


def _operations(spec: ModuleSpec, module: Any) -> list[Any]:
    """Run a module, and list its PyTorch calls with their arguments. Only constant tensors are listed by value."""
    torch = import_torch()
    # This maps the id() of each input, weight or computed tensor to its serial number and to the tensor itself. Keeping
    # the tensor prevents the reuse of its id().
    numbered: dict[int, tuple[int, Any]] = {}

    def describe(value: Any, *, is_computed: bool = False) -> Any:
        """Describe a value in the same way in every process. A computed tensor gets a serial number."""
        if isinstance(value, dict):
            value = [*value.items()]
        if isinstance(value, list | tuple):
            return [describe(item, is_computed=is_computed) for item in value]
        if not torch.is_tensor(value):
            if hasattr(value, "tobytes"):  # NumPy abbreviates a long array
                return xxh3_128(value.tobytes()).hexdigest()
            return re.sub(r" at 0x\w+", "", repr(value))

        is_constant = not is_computed and id(value) not in numbered
        if is_constant:
            with suppress(RuntimeError):  # the argument of a torch.vmap function has no values
                dense = value if value.layout == torch.strided else value.to_dense()
                data = dense.detach().flatten().clone().view(torch.uint8).numpy()
                return describe(data), value.dtype, value.shape
        number, _ = numbered.setdefault(id(value), (len(numbered), value))
        return number, value.dtype, value.shape

    def is_real(value: Any) -> bool:
        """Return whether all tensors in a value are plain tensors or parameters that have data."""
        if isinstance(value, dict):
            value = [*value.values()]
        if isinstance(value, list | tuple):
            return all(map(is_real, value))
        if not torch.is_tensor(value):
            return True
        return type(value) in (torch.Tensor, torch.nn.Parameter) and not value.is_meta

    def record(function: Any, args: Any, kwargs: Any) -> Any:
        result = function(*args, **kwargs)
        # torch.cond also runs its branches in a compiler, with fake tensors that have no values.
        if not torch.compiler.is_compiling() and is_real([args, kwargs, result]):
            name = torch.overrides.resolve_name(function)
            calls.append(describe([name or function, args, kwargs]))
            describe(result, is_computed=True)  # only to number the result's tensors
        return result

    tensors = [*map(torch.from_numpy, spec.synthetic_inputs(TRACED_EXAMPLES))]
    state = dict(module.named_parameters()) | persistent_buffers(module)
    # The list starts with the inputs and weights, which this numbers. record() appends each call.
    calls = describe([tensors, state], is_computed=True)
    with torch.no_grad(), intercept_calls(record):
        spec.logits(module, tensors)
    return [*calls]
