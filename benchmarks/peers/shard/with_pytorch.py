"""A parameter server on torch.distributed.rpc, with the cheapest settings that were found.

The table has a fixed size and gets row numbers, so unlike a shard, it looks up no IDs.

| Choice | Kept | Also tried |
|---|---|---|
| Calls | One call for a push and the next pull | Two calls, which nearly double the cost of a small step |
| Functions | Traced TorchScript, which needs neither Python nor pickle | Python functions with tensors, with one packed tensor, or with bytes |
| AdaGrad | index_select and index_put_ | index_add_; index_copy_; torch.optim.Adagrad with sparse gradients |
| Layout | Weights apart from accumulators | Both in one row |
| TensorPipe | TCP (uv) with the basic channel | The channel mpt_uv; shared memory (shm with cma), which works only within a machine |
| Threads | One for RPC and one for operators | 16 for RPC, which cost the same; two for operators |
| Memory | Huge pages, and the shard's malloc settings | The default malloc settings |

The fused AdaGrad operator and torch.compile make the arithmetic of a large step up to a fifth cheaper. However, they cannot
be traced, so they need the more expensive call of a Python function.
"""

from __future__ import annotations

import os
import sys
import tempfile
import warnings
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch.distributed import rpc

# PyTorch 2.16 no longer exports trace(), but RPC still runs traced functions.
from torch.jit._trace import trace

from benchmarks.harness import notify
from benchmarks.peers.shard import table
from trilith.base.allocator import keep_freed_memory

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import F32, I64, U64

_SERVER = "server"
_SHUTDOWN_S = 60.0
# Gloo and TensorPipe otherwise listen on the address of the host name.
_LOOPBACK = {"GLOO_SOCKET_IFNAME": "lo", "TP_SOCKET_IFNAME": "lo"}
_SERVER_SETTINGS = {"OMP_NUM_THREADS": "1", "THP_MEM_ALLOC_ENABLE": "1"}


class _Functions(NamedTuple):
    """The TorchScript functions of a table. RPC finds the server's function by the name of the client's."""

    read: Any
    step: Any


def _trace_functions(table_rows: int) -> _Functions:
    """Create a table, and return the functions that hold it."""
    # The tracer drops any write on which the result does not depend, so the accumulators share the weights' tensor.
    values = torch.zeros(2, table_rows, table.DIM)
    values[1] = table.INITIAL_ACCUMULATOR
    all_weights = values[0]

    def read(rows: torch.Tensor) -> torch.Tensor:
        return all_weights.index_select(0, rows)

    def step(rows: torch.Tensor, gradients: torch.Tensor, next_rows: torch.Tensor) -> torch.Tensor:
        weights = values[0]
        accumulators = values[1]
        squares = accumulators.index_select(0, rows).addcmul_(gradients, gradients)
        accumulators.index_put_((rows,), squares)

        scales = squares.sqrt_().add_(table.EPSILON)
        updated = weights.index_select(0, rows)
        updated.addcdiv_(gradients, scales, value=-table.LEARNING_RATE)
        weights.index_put_((rows,), updated)
        return weights.index_select(0, next_rows)

    # Tracing runs the step once, which changes nothing if the gradient is zero.
    first_row = torch.zeros(1, dtype=torch.int64)
    step_inputs = (first_row, torch.zeros(1, table.DIM), first_row.clone())
    with warnings.catch_warnings(action="ignore", category=FutureWarning):
        return _Functions(
            trace(read, (first_row,), check_trace=False),  # type: ignore[no-untyped-call]
            trace(step, step_inputs, check_trace=False),  # type: ignore[no-untyped-call]
        )


def _join(name: str, rank: int, folder: str) -> None:
    """Start this process's RPC agent. The processes meet through a file, because a TCP store listens on every address."""
    os.environ.update(_LOOPBACK)
    keep_freed_memory()
    options = rpc.TensorPipeRpcBackendOptions(
        num_worker_threads=1,
        rpc_timeout=table.TIMEOUT_S,
        init_method=f"file://{folder}/rendezvous",
        _transports=["uv"],
        _channels=["basic"],
    )
    with warnings.catch_warnings(action="ignore"):  # RPC and its use of Gloo are deprecated
        rpc.init_rpc(name, rank=rank, world_size=2, rpc_backend_options=options)  # type: ignore[no-untyped-call]


class PyTorchTable:
    """A RemoteTable of a fixed size, whose keys are row numbers."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._functions = _trace_functions(table_rows=1)
        self._rows = torch.empty(0, dtype=torch.int64)

    def keys(self, rows: I64) -> torch.Tensor:
        return torch.from_numpy(rows)

    def read(self, keys: torch.Tensor) -> F32:
        self._rows = keys
        weights: F32 = rpc.rpc_sync(_SERVER, self._functions.read, (keys,)).numpy()
        return weights

    def step(self, gradients: F32, next_keys: torch.Tensor) -> F32:
        arguments = (self._rows, torch.from_numpy(gradients), next_keys)
        self._rows = next_keys
        weights: F32 = rpc.rpc_sync(_SERVER, self._functions.step, arguments).numpy()
        return weights


@contextmanager
def open_table(ids: U64) -> Iterator[PyTorchTable]:
    """Start a server with a row for each ID. A process can do this only once."""
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory(prefix="trilith-") as folder:
        # With -m, the server's functions would have other names than the client's.
        program = f"from {__name__} import serve; serve({len(ids)}, {folder!r})"
        with table.server_process([sys.executable, "-c", program], _SERVER_SETTINGS) as server:
            remote = PyTorchTable(server.pid)
            table.next_line(server, "the PyTorch server")
            _join("trainer", 1, folder)
            try:
                yield remote
            except BaseException:
                rpc.shutdown(graceful=False)
                raise
            if server.stdin is not None:
                server.stdin.close()
            rpc.shutdown(timeout=_SHUTDOWN_S)


def serve(table_rows: int, folder: str) -> None:
    """Serve a table until standard input closes."""
    _functions = _trace_functions(table_rows)
    notify("ready")
    _join(_SERVER, 0, folder)
    sys.stdin.read()
    rpc.shutdown(timeout=_SHUTDOWN_S)
