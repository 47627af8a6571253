"""The base class of the modules that look up and train the rows of one storage.

A module keeps its embeddings in a storage, outside of PyTorch. Its only parameter is a scalar, the *handle*, through
which optimizers find the table. An Accumulator collects the table's gradient, and applies it when an optimizer steps.

bind() connects the handle to the accumulator, and does nothing if it is connected already. It is repeated wherever
PyTorch may have replaced the parameter. Within as_plain_tensors(), operations act on the scalar itself.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Self

import numpy as np
import torch
from torch import nn

from trilith.base.errors import PsError, SpecError
from trilith.torch.autograd import Lookup
from trilith.torch.ddp import install_ddp_hook
from trilith.torch.gradients import Accumulator, unsupported_error
from trilith.torch.handle import bind
from trilith.torch.step_hooks import install_step_hook
from trilith.torch.storage import Storage, is_marked, row_mark
from trilith.torch.torch_private import as_plain_tensors

if TYPE_CHECKING:
    from collections.abc import Mapping

    import numpy.typing as npt

    from trilith.base.arrays import Bool
    from trilith.torch.base_storage import BaseStorage
    from trilith.torch.ids import Ids

install_step_hook()
install_ddp_hook()


class StorageModule(nn.Module):
    """A storage with its handle, gradient and state_dict(). A subclass turns its input into keys, and calls _look_up()."""

    def __init__(
        self, storage: BaseStorage, device: torch.device | str | None, dtype: torch.dtype | None
    ) -> None:
        super().__init__()
        if dtype is not None and not dtype.is_floating_point:
            raise SpecError(f"dtype {dtype} is not supported; set it to a floating-point type")

        self._storage = storage
        self._accumulator = Accumulator(storage)
        # The parameter through which optimizers find the table. It also holds the output's dtype and device.
        self.handle = nn.Parameter(torch.zeros((), device=device, dtype=dtype))
        bind(self.handle, self._accumulator)

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)  # type: ignore[no-untyped-call]
        bind(self.handle, self._accumulator)

    def _apply(self, fn: Any, recurse: bool = True) -> Self:
        with as_plain_tensors():
            super()._apply(fn, recurse)  # type: ignore[no-untyped-call]
        bind(self.handle, self._accumulator)
        return self

    @property
    def embedding_dim(self) -> int:
        """The size of each embedding."""
        return self._storage.embedding_dim

    @property
    def lr(self) -> float | None:
        """The fixed learning rate, or None to use that of the PyTorch optimizer. You can assign to it."""
        return self._storage.lr

    @lr.setter
    def lr(self, lr: float | None) -> None:
        if lr is not None and not 0.0 <= lr < math.inf:
            raise SpecError(f"lr is {lr!r}; set it to 0 or more, or to None")
        self._storage.lr = None if lr is None else float(lr)
        if self._storage.first_lr is None:
            self._storage.first_lr = self._storage.lr

    def set_time(self, now_s: float) -> None:
        """Set the event time in seconds that `ttl_s` refers to. Call it before the batch's forward pass.

        Embeddings expire for good only in a step, so an evaluation on later data removes none. A batch with an
        earlier time renews its IDs only up to that time.
        """
        with as_plain_tensors():
            is_training = self.training and self.handle.requires_grad and torch.is_grad_enabled()
        self._storage.set_time(float(now_s), is_training=is_training)

    def train(self, mode: bool = True) -> Self:
        """Set the training mode. In eval() mode, lookups never create or change an embedding."""
        if not mode:
            self._accumulator.warn_if_never_stepped()
            self._storage.preview(None)
        return super().train(mode)

    def _look_up(self, ids: Ids, kept: Bool | None, shape: tuple[int, ...]) -> torch.Tensor:
        """Return the embeddings of the IDs, with shape (*shape, embedding_dim). `kept` is false at padding."""
        handle = self._parameters.get("handle")
        accumulator = self._accumulator
        accumulator.was_looked_up = True
        accumulator.check_copies_unmodified()
        if handle is None or getattr(handle, "table_gradient", None) is not accumulator:
            raise unsupported_error("replacing its parameter")

        with as_plain_tensors():
            needs_gradient = handle.requires_grad and torch.is_grad_enabled()
            if needs_gradient and self.training:
                weights, lookup = self._storage.read_for_training(ids, kept)
            else:
                weights = self._storage.read(ids)
                lookup = None  # in eval() mode, the gradient is dropped
            if kept is not None:
                weights[~kept] = 0.0

            rows = torch.from_numpy(weights.reshape(*shape, self.embedding_dim))
            if not handle.is_cpu or handle.dtype != torch.float32:
                rows = rows.to(handle.device, handle.dtype)
            if not needs_gradient:
                return rows
            return Lookup.apply(handle, (accumulator, lookup, rows))  # type: ignore[no-any-return]

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        accumulator = self._accumulator
        accumulator.warn_if_never_stepped()
        accumulator.check_copies_unmodified()
        state = self._storage.state()

        with as_plain_tensors():
            super()._save_to_state_dict(destination, prefix, keep_vars)
            if not keep_vars and not self.handle.is_meta:
                is_local = isinstance(self._storage, Storage)
                mark = torch.full_like(self.handle, row_mark(state["ids"].size) if is_local else 0)
                destination[prefix + "handle"] = (
                    accumulator.track_weight_copy(mark) if mark.is_cpu else mark
                )
        for key, array in state.items():
            destination[prefix + key] = accumulator.track_weight_copy(torch.from_numpy(array))

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *rest: Any) -> None:
        _, _, missing_keys, _, error_msgs = rest
        table_keys = [prefix + key for key in self._storage.state_keys]
        others = {key: value for key, value in state_dict.items() if key not in table_keys}
        mark = others.get(prefix + "handle")
        if type(mark) is torch.Tensor:
            others[prefix + "handle"] = torch.zeros_like(mark)
        with as_plain_tensors():
            super()._load_from_state_dict(others, prefix, *rest)
        bind(self.handle, self._accumulator)
        # The caller may have edited this state_dict() in order to load it.
        self._accumulator.copies = None

        missing = [key for key in table_keys if key not in state_dict]
        missing_keys.extend(missing)
        if missing == table_keys and mark is None:
            return
        try:
            if missing:
                advice = self._storage.incomplete_state_advice
                raise SpecError(f"the state lacks {', '.join(missing)}. {advice}")
            state = {
                key: state_dict[prefix + key].numpy(force=True) for key in self._storage.state_keys
            }
            if isinstance(self._storage, Storage):
                self._check_same_origin(mark, state)
            self._storage.load(state)
        except (PsError, TypeError, ValueError) as error:
            error_msgs.append(f"cannot load the embedding {prefix.rstrip('.')!r}: {error}")

    def _check_same_origin(self, mark: Any, state: Mapping[str, npt.NDArray[Any]]) -> None:
        """Raise SpecError if a state has the handle of another table, but the rows that this module already has.

        A script that takes only the tensors whose shapes match produces such a state, because only the scalar matches.
        """
        if type(mark) is not torch.Tensor or mark.is_meta or mark.numel() != 1:
            return
        if mark.item() == row_mark(state["ids"].size) or not is_marked(state):
            return
        own_state = self._storage.state()
        if all(np.array_equal(state[key], own_state[key]) for key in ("ids", "weights")):
            advice = self._storage.incomplete_state_advice
            raise SpecError(f"its handle is from a checkpoint, but its IDs are not. {advice}")
