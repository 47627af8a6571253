"""Synchronize a model's tables whenever DistributedDataParallel (DDP) synchronizes its other parameters.

See docs/design/library.md#embeddings-under-ddp. Ranks communicate only at two points, where DDP requires all of them too:

- DDP's constructor, in which _on_submodule_added() copies the tables of the first rank.
- The end of a backward pass that DDP has reduced, at which _Synchronizer averages the tables' gradients.
"""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from trilith.base.errors import SpecError
from trilith.torch import table_sync, torch_private
from trilith.torch.autograd import DependOnHandles
from trilith.torch.collectives import Ranks
from trilith.torch.handle import Handle

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from torch.utils.hooks import RemovableHandle

    from trilith.torch.gradients import Accumulator

# A synchronizer is stored here and not in its wrapper, so that copies and pickles of the wrapper leave it out.
_synchronizers: weakref.WeakKeyDictionary[DistributedDataParallel, _Synchronizer] = (
    weakref.WeakKeyDictionary()
)


def install_ddp_hook() -> None:
    """Make every DDP wrapper that this process creates from now on synchronize its tables. Call this once."""
    register_module_module_registration_hook(_on_submodule_added)


def _on_submodule_added(parent: nn.Module, name: str, model: nn.Module | None) -> None:
    """If DDP's constructor is storing a model with tables, make the tables equal and hook into the wrapper."""
    if not isinstance(parent, DistributedDataParallel) or name != "module" or model is None:
        return
    has_tables = any(isinstance(parameter, Handle) for parameter in model.parameters())
    if not has_tables or parent in _synchronizers:
        return

    torch_private.check_ddp_apis(parent)
    _reject_optimizer_in_backward(_named_handles(parent, model).values())
    if parent.process_group.size() == 1:
        return
    _reject_setting(torch_private.reduction_bypass(parent))
    if not _named_handles(parent, model):
        return

    synchronizer = _synchronizers[parent] = _Synchronizer(parent, model)
    table_sync.copy_from_first_rank(synchronizer.tables, synchronizer.ranks)
    if type(model) is nn.ParameterList:  # the composable replicate() wraps only the parameters
        torch_private.hook_forward_phases(parent, _before_forward, _after_forward)
    else:
        parent.register_forward_pre_hook(_before_forward)
        parent.register_forward_hook(_after_forward)


# The pickle of a wrapper names this hook and the next.
@torch.compiler.disable  # type: ignore[untyped-decorator]
def _before_forward(wrapper: DistributedDataParallel, _inputs: Any) -> None:
    if wrapper not in _synchronizers:  # a copied or unpickled wrapper has not run its constructor
        _synchronizers[wrapper] = _Synchronizer(wrapper, wrapper.module)
    # These can be set after the constructor has stored the model.
    _reject_setting(torch_private.weight_tensor_setting(wrapper))
    _reject_uneven_inputs(wrapper)
    _synchronizers[wrapper].begin_forward()


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _after_forward(wrapper: DistributedDataParallel, _inputs: Any, output: Any) -> Any:
    if not torch.is_grad_enabled():
        return output
    return _synchronizers[wrapper].end_forward(wrapper, output)


def _after_backward() -> None:
    # Reentrant checkpointing runs backward passes inside the user's, which may still add gradients.
    if torch_private.is_in_nested_backward():
        return
    # A pass may reach several wrappers in another order on each rank, but all ranks created them in the same order.
    for wrapper, synchronizer in list(_synchronizers.items()):
        synchronizer.end_backward(wrapper)


def _synchronized_parameters(
    wrapper: DistributedDataParallel, model: nn.Module
) -> dict[str, nn.Parameter]:
    """Return the parameters that DDP was not told to ignore, by name."""
    ignored = torch_private.ignored_parameter_names(wrapper)
    return {name: parameter for name, parameter in model.named_parameters() if name not in ignored}


def _named_handles(wrapper: DistributedDataParallel, model: nn.Module) -> dict[str, Handle]:
    """Return the handles that DDP was not told to ignore, by the names of their modules."""
    return {
        name.removesuffix(".handle"): parameter
        for name, parameter in _synchronized_parameters(wrapper, model).items()
        if isinstance(parameter, Handle)
    }


def _reject_uneven_inputs(wrapper: DistributedDataParallel) -> None:
    if torch_private.allows_uneven_inputs(wrapper):
        raise SpecError(
            "trilith.torch embeddings do not support Join, because a rank without inputs would miss "
            "their updates; give every rank the same number of batches, or pass "
            "throw_on_early_termination=True"
        )


def _reject_optimizer_in_backward(handles: Iterable[Handle]) -> None:
    """Raise SpecError if DDP would step a table during its reduction, before the table's gradient is averaged."""
    if any(torch_private.has_optimizer_in_backward(handle) for handle in handles):
        _reject_setting("an optimizer in the backward pass")


def _reject_setting(setting: str | None) -> None:
    if setting is not None:
        raise SpecError(
            f"trilith.torch embeddings do not support DistributedDataParallel with {setting}; remove "
            "that setting"
        )


class _Synchronizer:
    """Averages the gradients of one wrapper's tables. It lasts as long as the wrapper, and does not keep it alive."""

    def __init__(self, wrapper: DistributedDataParallel, model: nn.Module) -> None:
        self.tables = _named_handles(wrapper, model)
        self._accumulators = [handle.table_gradient for handle in self.tables.values()]
        self.ranks = Ranks.of(wrapper.process_group, next(iter(self.tables.values())).device)

        # This is true from a forward pass outside no_sync() until DDP has reduced its gradients.
        self._expects_reduction = False
        # The latest backward pass that has reached one of the parameters, until end_backward() has handled it.
        self._backward_id: int | None = None

        # A rank may skip every table, so any gradient that DDP reduces must announce the backward pass.
        hooks = [
            parameter.register_post_accumulate_grad_hook(self._on_gradient)  # type: ignore[no-untyped-call]
            for parameter in _synchronized_parameters(wrapper, model).values()
            if parameter.requires_grad
        ]
        for accumulator in self._accumulators:
            accumulator.ddp_wrappers += 1
            accumulator.storage.set_ranks(self.ranks)
        weakref.finalize(wrapper, _release, hooks, self._accumulators)

    def begin_forward(self) -> None:
        for accumulator in self._accumulators:
            accumulator.was_looked_up = False

    def end_forward(self, wrapper: DistributedDataParallel, output: Any) -> Any:
        """Prepare for the backward pass, and return the output to use."""
        if torch_private.is_sync_enabled(wrapper):
            self._expects_reduction = True

        # DDP waits for a gradient of every parameter, unless it searches each pass for the unused ones.
        finds_unused = wrapper.find_unused_parameters and not wrapper.static_graph
        skipped = [
            handle
            for handle in self.tables.values()
            if not handle.table_gradient.was_looked_up and handle.requires_grad
        ]
        if finds_unused or not skipped:
            return output

        def attach(tensor: torch.Tensor) -> Any:
            return DependOnHandles.apply(tensor, *skipped) if tensor.requires_grad else tensor

        with torch_private.as_plain_tensors():
            return torch_private.map_tensors(attach, output)

    def _on_gradient(self, _parameter: torch.Tensor) -> None:
        """Schedule _after_backward() once for each backward pass."""
        backward_id = torch_private.current_backward_id()
        if backward_id != self._backward_id:
            self._backward_id = backward_id
            torch_private.call_last_in_backward(_after_backward)

    def end_backward(self, wrapper: DistributedDataParallel) -> None:
        """Average the tables' gradients if DDP has reduced the others in the pass that is ending."""
        # The pass may have reached its last parameter in a nested pass, which has a higher ID.
        ending_id = torch_private.current_backward_id()
        has_reached_parameter = self._backward_id is not None and self._backward_id >= ending_id
        if not has_reached_parameter:
            return
        self._backward_id = None

        # Lightning's manual optimization calls backward() inside the wrapper's forward().
        if torch_private.is_in_forward(wrapper):
            expects_reduction = torch_private.is_sync_enabled(wrapper)
        else:
            expects_reduction = self._expects_reduction

        # Until DDP has finished, its messages and ours could be sent in another order on each rank.
        if expects_reduction and torch_private.has_finished_reduction(wrapper):
            self._expects_reduction = False
            table_sync.average_gradients(self.tables, self.ranks)


def _release(hooks: Sequence[RemovableHandle], accumulators: Sequence[Accumulator]) -> None:
    """Let a model train on its own after its wrapper was deleted."""
    for hook in hooks:
        hook.remove()
    for accumulator in accumulators:
        accumulator.ddp_wrappers -= 1
        if not accumulator.ddp_wrappers:
            accumulator.storage.set_ranks(None)
