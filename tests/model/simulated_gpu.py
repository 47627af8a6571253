"""Two simulated GPUs, `gpu:0` and `gpu:1`, and a module for them. An import changes PyTorch for the whole process.

They compute on the CPU. As with CUDA, operations cannot mix devices, each device has its own unseeded generator, each
thread has a current device, CUDA_VISIBLE_DEVICES limits their number, and autograd starts a thread.
"""

import atexit
import json
import os
import threading
from pathlib import Path

import torch
from torch import nn
from torch.utils import _pytree, backend_registration
from torch.utils._python_dispatch import return_and_correct_aliasing

aten = torch.ops.aten
# The number of elements of each tensor that has moved to or from a device, with "to" or "from".
transfers = []


class Backend(backend_registration._DummyBackendModule):
    """The counterpart of torch.cuda."""

    def __init__(self):
        self.thread, self.generators = threading.local(), [torch.Generator(), torch.Generator()]
        for generator in self.generators:
            generator.seed()

    def device_count(self):
        return len(os.environ.get("CUDA_VISIBLE_DEVICES", "0,1").split(","))

    def set_device(self, device):
        self.thread.index = device.index
        # Autograd has a thread only for the first device of a backend in Python.
        torch.autograd.set_multithreading_enabled(device.index == 0)

    def manual_seed(self, seed):
        self.generators[getattr(self.thread, "index", 0)].manual_seed(seed)

    def get_rng_state(self, device):
        return self.generators[device.index].get_state()

    def set_rng_state(self, state, device):
        self.generators[device.index].set_state(state)


class GpuTensor(torch.Tensor):
    """Module.to() replaces parameters with tensors of this class, instead of changing them in place."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, host, device):
        tensor = cls._make_wrapper_subclass(
            cls, host.shape, host.stride(), host.storage_offset(), dtype=host.dtype, device=device
        )
        tensor.host = host
        return tensor

    def numpy(self, *, force):
        return self.detach().cpu().numpy(force=force)

    @classmethod
    def __torch_dispatch__(cls, operator, types, args=(), kwargs=None):
        return run_on_host(operator, args, kwargs or {})


def run_on_host(operator, args, kwargs):
    tensors = [value for value in _pytree.tree_leaves([args, kwargs]) if torch.is_tensor(value)]
    devices = {tensor.device for tensor in tensors if tensor.ndim or not tensor.is_cpu}
    values, options = _pytree.tree_map_only(GpuTensor, lambda tensor: tensor.host, (args, kwargs))
    if operator is aten.copy_.default:
        record_transfer(args[1], args[0].device)
        operator(*values)
        return args[0]
    assert len(devices) <= 1, f"{operator} mixes {devices}"
    device = options.pop("device", None) or devices.pop()
    if operator is aten._to_copy.default:
        record_transfer(args[0], device)
    if operator is aten.bernoulli_.float:
        options["generator"] = torch.gpu.generators[device.index]
    result = operator(*values, **options)
    if device.type == "cpu":
        return result
    result = _pytree.tree_map_only(torch.Tensor, lambda host: GpuTensor(host, device), result)
    return return_and_correct_aliasing(operator, args, kwargs, result)


def record_transfer(source, device):
    if source.device.type != device.type:
        transfers.append(("from" if device.type == "cpu" else "to", source.numel()))


def register_factory(operator):
    library.impl(operator, lambda *args, **kwargs: run_on_host(operator, args, kwargs))


backend_registration._setup_privateuseone_for_python_backend("gpu", Backend())
library = torch.library.Library("aten", "IMPL", "PrivateUse1")
register_factory(aten.empty.memory_format)
register_factory(aten.empty_strided.default)


class Recurrent(nn.RNN):
    def forward(self, x):
        needs_backward = torch.is_grad_enabled()
        assert x.is_cpu or self.training == needs_backward, (
            "cuDNN needs train() for a backward pass"
        )
        return (x @ self.weight_ih_l0).tanh()


class Ranker(nn.Module):
    """Appends its name, device and visible devices to the file `log` when it first trains on a GPU."""

    def __init__(self, shapes, log, dropout=0.0, name=""):
        super().__init__()
        self.recurrent, self.out = Recurrent(shapes.dim, shapes.dim), nn.Linear(shapes.dim, 1)
        self.register_buffer("average", torch.zeros(shapes.dim))
        self.log, self.dropout, self.name = log, dropout, name

    def forward(self, x):
        hidden = x.ids.sum(1) + sum(history.sum(1) for history in x.histories.values())
        if self.log and not hidden.is_cpu and len(hidden) > 8:  # the warm-up has smaller batches
            with Path(self.log).open("a") as file:
                visible = os.environ.get("CUDA_VISIBLE_DEVICES")
                file.write(json.dumps([self.name, str(hidden.device), visible]) + "\n")
            self.log = None
        if self.training:
            self.average.lerp_(hidden.detach().mean(0), 0.1)
            hidden = hidden * torch.empty_like(hidden).bernoulli_(1 - self.dropout)
        return x.linear + self.out(self.recurrent(hidden - self.average))[:, 0]

    def loss(self, logits, labels, weights):
        return (weights * (nn.functional.softplus(logits) - logits * labels)).sum()


class LargeRanker(nn.Module):
    """Has a million weights. At exit, it writes the transfers of large tensors to the file `log`, with the batches."""

    def __init__(self, shapes, log):
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(shapes.dim, 1_024), nn.Tanh(), nn.Linear(1_024, 1_024), nn.Tanh()
        )
        self.out = nn.Linear(1_024, 1)
        self.log = log

    def forward(self, x):
        if self.training and not x.linear.is_cpu and len(x.linear) > 8:
            if self.log:
                atexit.register(write_transfers, self.log)
                self.log = None
            transfers.append(("batch", 1 << 20))
        return x.linear + self.out(self.layers(x.ids.sum(1)))[:, 0]


def write_transfers(log):
    Path(log).write_text(json.dumps([event for event, size in transfers if size >= 1 << 20]))
