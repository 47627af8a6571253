"""Find the layers of a PyTorch module that can never train (docs/reference/modeling.md#layers-that-never-train).

The check runs two training passes on a synthetic batch, and records which tensors get a gradient. It reports trained
tensors that are not registered as parameters, and parameters that get no gradient in either pass. If the module may
branch on its data, a parameter is reported only with further evidence: its gradient is blocked, or no source line reads it.
"""

from __future__ import annotations

import ast
import inspect
import traceback
from collections import defaultdict
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any

from trilith.base.formatting import list_names
from trilith.base.module_calls import describes_module
from trilith.model.errors import ModelOptionsError
from trilith.model.models.pytorch.checks import unseeded_generator_states
from trilith.model.models.pytorch.loss import synthetic_loss
from trilith.model.models.pytorch.module import import_torch, intercept_calls, seeded_rng
from trilith.model.models.pytorch.weights import has_compiled_code

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from torch import Tensor, nn

    from trilith.model.models.pytorch.module import ModuleSpec

# The other startup checks have this batch size, so a compiled module is not compiled again.
_EXAMPLES = 11
# A message lists at most this many names.
_MOST_NAMES = 6
# An unregistered tensor is named only if it is nested at most this deep in an attribute.
_DEEPEST_NESTING = 4
# These functions let Python code branch on a tensor's values, directly or through the shape of their result.
_REVEALS_VALUES = frozenset(
    {"__bool__", "__int__", "__float__", "__index__", "__contains__", "__array__"}
    | {"item", "tolist", "numpy", "equal", "allclose", "is_nonzero"}
    | {"nonzero", "argwhere", "masked_select", "unique", "unique_consecutive", "bincount"}
)
# Code that uses one of these names can reach a layer without naming it.
_REFLECTION = frozenset(
    {"getattr", "get_submodule", "children", "named_children", "named_modules", "_modules"}
)

_UNREGISTERED = (
    "they are not registered. Create them in __init__() as attributes, with nn.ModuleList, nn.ModuleDict "
    "or nn.Parameter in place of a list, dict or tensor"
)
_DISCONNECTED = "no gradient reaches them. Look for detach(), no_grad() or an unused result"
_UNUSED = "neither forward() nor loss() uses them in training"


@dataclass
class _Usage:
    """The use that one training pass makes of the leaf tensors that require a gradient.

    reached: Those that get a gradient.
    blocked: Those that are used under no_grad(), or whose result is detached.
    places: The line that first uses each one, as " at FILE:LINE".
    may_branch: Whether another batch may run other code.
    """

    spec: ModuleSpec
    reached: set[Tensor] = field(default_factory=set)
    blocked: set[Tensor] = field(default_factory=set)
    places: dict[Tensor, str] = field(default_factory=dict)
    may_branch: bool = False

    def record_call(self, function: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Run an intercepted PyTorch function, and record its use of leaf tensors."""
        result = function(*args, **kwargs)
        self.may_branch |= _reveals_values(function.__name__, args, kwargs)
        if not _tensors_in(result):  # the call reads a shape or a device, for example
            return result

        operands = [tensor for tensor in _tensors_in([args, kwargs]) if tensor.requires_grad]
        leaves = {tensor for tensor in operands if tensor.is_leaf}
        for leaf in leaves - self.places.keys():
            self.places[leaf] = self.spec.locate_in(traceback.extract_stack())

        if function.__name__ == "detach":
            self.blocked |= _find_leaves(operands)
        elif not import_torch().is_grad_enabled():
            self.blocked |= leaves
        return result


@describes_module
@cache
def describe_untrainable(spec: ModuleSpec) -> tuple[str, ...]:
    """Return a warning for each reason that some of a module's weights can never train."""
    module = spec.create_module()
    module.train()
    registered = {parameter: name for name, parameter in module.named_parameters()}
    try:
        first = _observe_training(spec, module)
        second = _observe_training(spec, module)
    except ModelOptionsError as error:
        cause = error.__cause__ or error
        return (f"{spec.path} was not checked for layers that never train: {cause}",)

    names_by_reason: dict[str, set[str]] = defaultdict(set)
    for tensor in first.reached - registered.keys():
        # A plain tensor that each pass creates anew is no weight. It may be the zero that starts a sum.
        if tensor in second.reached or isinstance(tensor, import_torch().nn.Parameter):
            place = first.places.get(tensor, "")
            name = _find_attribute(module, tensor) or f"a tensor of shape {[*tensor.shape]}{place}"
            names_by_reason[_UNREGISTERED].add(name)

    for parameter in registered.keys() - first.reached - second.reached:
        name = registered[parameter]
        if not parameter.requires_grad or not parameter.numel():
            continue

        # After a branch, a missing gradient proves nothing: no example may have been routed to this expert.
        if not second.may_branch or parameter in second.blocked or _is_never_read(module, name):
            reason = _DISCONNECTED if parameter in second.places else _UNUSED
            names_by_reason[reason].add(name)

    return tuple(
        f"{spec.path} has weights that never train ({list_names(sorted(names), _MOST_NAMES)}), because {reason}. "
        "If this is intended, freeze them with requires_grad_(False)"
        for reason, names in sorted(names_by_reason.items())
    )


def _observe_training(spec: ModuleSpec, module: nn.Module) -> _Usage:
    """Run the module and its loss on a synthetic batch. Raises ModelOptionsError."""
    torch = import_torch()
    tensors = [*map(torch.from_numpy, spec.synthetic_inputs(_EXAMPLES))]
    embeddings = spec.enable_gradients(tensors)
    usage = _Usage(spec)
    state_before = _python_state(module)

    with seeded_rng(0), torch.enable_grad():
        if any(map(has_compiled_code, module.modules())):  # its calls cannot be intercepted
            usage.may_branch = True
            loss = synthetic_loss(spec, module, tensors)
        else:
            with intercept_calls(usage.record_call):
                loss = synthetic_loss(spec, module, tensors)

    usage.reached = _find_leaves([loss]) - set(embeddings)
    if _python_state(module) != state_before:  # a step counter may enable a layer later
        usage.may_branch = True
        usage.blocked.clear()
    return usage


def _python_state(module: nn.Module) -> object:
    """Return the state outside of tensors on which a module may branch."""
    attributes = [value for layer in module.modules() for value in vars(layer).values()]
    numbers = [value for value in attributes if isinstance(value, int | float)]
    return numbers, unseeded_generator_states()


def _reveals_values(function: str, args: Sequence[Any], kwargs: dict[str, Any]) -> bool:
    """Return whether a call lets Python code branch on a tensor's values."""
    if function == "__getitem__":  # the shape of the result reveals a boolean mask
        return any(index.dtype == import_torch().bool for index in _tensors_in(args[1:]))
    if function == "where":  # with only a condition, it is nonzero()
        return len(args) + len(kwargs) == 1
    return function in _REVEALS_VALUES


def _tensors_in(value: object) -> list[Tensor]:
    if isinstance(value, dict):
        return _tensors_in([*value.values()])
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in _tensors_in(item)]
    return [value] if isinstance(value, import_torch().Tensor) else []


def _find_leaves(results: Sequence[Tensor]) -> set[Tensor]:
    """Return the leaf tensors to which autograd would pass the gradients of some results."""
    leaves = {result for result in results if result.is_leaf and result.requires_grad}
    pending: list[Any] = [result.grad_fn for result in results]
    visited = set()

    while pending:
        node = pending.pop()
        if node is None or node in visited:
            continue
        visited.add(node)
        pending += [earlier for earlier, _ in node.next_functions]
        if node.name().endswith("AccumulateGrad"):
            leaves.add(node.variable)
    return leaves


def _find_attribute(module: nn.Module, tensor: Tensor) -> str | None:
    """Return the name of the plain attribute that holds an unregistered tensor, if there is one."""
    for prefix, layer in module.named_modules():
        for name, value in vars(layer).items():
            is_plain = name not in ("_modules", "_parameters", "_buffers")
            if is_plain and any(item is tensor for item in _contents(value, _DEEPEST_NESTING)):
                return f"{prefix}.{name}".removeprefix(".")
    return None


def _contents(value: object, depth: int) -> Iterator[object]:
    """Yield a value and the values that are nested in it."""
    yield value
    if not depth or inspect.ismodule(value):
        return

    items: Iterable[object] = ()
    if isinstance(value, import_torch().nn.Module):
        items = value.parameters()
    elif isinstance(value, dict):
        items = value.values()
    elif isinstance(value, list | tuple | set):
        items = value
    elif hasattr(value, "__dict__"):
        items = vars(value).values()

    for item in items:
        yield from _contents(item, depth - 1)


def _is_never_read(module: nn.Module, parameter: str) -> bool:
    """Return whether the source files assign an attribute on a parameter's path, but no line reads it."""
    classes = frozenset(base for layer in module.modules() for base in type(layer).__mro__)
    unread = _unread_attributes(classes)

    owner = module
    for attribute in parameter.split("."):
        # PyTorch's layers and containers read attributes in code that is not searched.
        inherits_forward = any(map(_is_built_in_layer, type(owner).__mro__))
        if attribute in unread and not inherits_forward:
            return True
        owner = getattr(owner, attribute)
    return False


def _is_built_in_layer(base: type) -> bool:
    return base.__module__.startswith("torch.") and base is not import_torch().nn.Module


@cache
def _unread_attributes(classes: frozenset[type]) -> set[str]:
    """Return the attributes that the files of the user's classes only assign, or none if that is uncertain."""
    own = [base for base in classes if base.__module__.split(".")[0] not in ("torch", "builtins")]
    try:
        sources = {inspect.getsource(inspect.getmodule(base) or base) for base in own}
        nodes = [node for source in sources for node in ast.walk(ast.parse(source))]
    except OSError, TypeError, SyntaxError:  # a class from a notebook has no file
        return set()

    attributes = [node for node in nodes if isinstance(node, ast.Attribute)]
    read = {node.attr for node in attributes if isinstance(node.ctx, ast.Load)}
    names = {node.id for node in nodes if isinstance(node, ast.Name)}
    if _REFLECTION & (read | names):
        return set()
    return {node.attr for node in attributes} - read
