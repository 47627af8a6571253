"""Export a PyTorch module to ONNX. Its parameters are graph inputs, so one export serves all model versions.

The exporter patches PyTorch while it traces, which would break other threads, so it runs in a subprocess.
"""

from __future__ import annotations

import logging
import os
import pickle
import subprocess
import sys
import threading
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.system import exit_with_parent
from trilith.model.errors import ModelError
from trilith.model.extras import import_extra, onnx_session
from trilith.model.graph import OPSET
from trilith.model.models.torch_module import import_torch, persistent_buffers

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.model.models.torch_module import ModuleSpec

logger = logging.getLogger(__name__)

_DEADLINE_S = 300.0
_SLOW_S = 30.0
_exporting = threading.Lock()
# Each module's graph and runtime (None means PyTorch), cached for this process and its forks.
_graphs: dict[ModuleSpec, bytes] = {}
_runtimes: dict[ModuleSpec, Runtime | None] = {}


def inputs_by_name(values: Sequence[Any]) -> dict[str, Any]:
    """Map ONNX input names to `values`, which lists the module's inputs, parameters and buffers."""
    return {f"given_{at}": value for at, value in enumerate(values)}


class Runtime:
    """A thread-safe ONNX Runtime session for an exported module. Benchmark: benchmarks.pytorch."""

    def __init__(self, graph: bytes) -> None:
        self._session = onnx_session(graph, "torch")
        self._input_indexes = {
            node.name: int(node.name.split("_")[1]) for node in self._session.get_inputs()
        }

    def __call__(self, values: Sequence[Any]) -> Any:
        """Run the ONNX model on the module's inputs, parameters and buffers, and return logits [n, labels]."""
        return self._session.run(
            None, {name: values[at] for name, at in self._input_indexes.items()}
        )[0]


def start_runtime(spec: ModuleSpec) -> None:
    """Export a module and start its ONNX runtime, at most once. Logs a warning on failure."""
    with _exporting:
        if spec not in _runtimes:
            notice = threading.Timer(_SLOW_S, _report_slow_export, [spec])
            notice.start()
            try:
                _runtimes[spec] = Runtime(onnx_graph(spec))
            except ModelError as error:
                logger.warning("%s. Falling back to PyTorch for inference, which is slower", error)
                _runtimes[spec] = None
            finally:
                notice.cancel()


def _report_slow_export(spec: ModuleSpec) -> None:
    logger.warning(
        "%s is still being exported to ONNX, which can take minutes with recurrent layers or loops. "
        "To start without the export, set model.served_by: torch",
        spec.path,
    )


def get_runtime(spec: ModuleSpec) -> Runtime | None:
    """Return the runtime that start_runtime() created for a module, or None."""
    return _runtimes.get(spec)


def onnx_graph(spec: ModuleSpec) -> bytes:
    """Return the module's verified ONNX graph. The first call takes seconds. Raises ModelError."""
    if spec in _graphs:
        return _graphs[spec]
    with TemporaryDirectory(prefix="trilith-") as folder:
        file = Path(folder, "module.onnx")
        try:
            done = subprocess.run(  # noqa: S603  # this module
                [sys.executable, "-P", "-m", __name__, file],
                input=pickle.dumps(spec),
                capture_output=True,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
                timeout=_DEADLINE_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise ModelError(
                f"{spec.path} was not exported to ONNX within {_DEADLINE_S:.0f} s"
            ) from error
        if done.returncode or not file.exists():
            why = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            raise ModelError(f"{spec.path} cannot be exported to ONNX: {why}")
        graph = file.read_bytes()
    with spec.translate_errors("cannot be run by ONNX Runtime"):
        is_same = _export_matches_module(spec, Runtime(graph))
    if not is_same:
        raise ModelError(f"{spec.path} returns different logits after export to ONNX")
    return _graphs.setdefault(spec, graph)


def _export_matches_module(spec: ModuleSpec, runtime: Runtime) -> bool:
    """Check that the export matches the module loaded in this process, at batch sizes that were not traced."""
    torch, module, rng = import_torch(), spec.create_module(), np.random.default_rng(0)
    weights = [parameter.detach().numpy() for parameter in module.parameters()]
    for array in weights:  # a layer that starts at zero would hide the layers below it
        array += rng.normal(0, 0.05, array.shape)
    weights += [buffer.numpy() for buffer in persistent_buffers(module).values()]
    for arrays in map(spec.synthetic_inputs, (1, 12)):
        found = runtime(arrays + weights)
        expected = spec.logits(module, [*map(torch.from_numpy, arrays)]).detach().numpy()
        tolerance = 1e-4 * (1 + np.abs(expected).max())
        if found.shape != expected.shape or not (np.abs(found - expected) <= tolerance).all():
            return False
    return True


def _patch_for_export(torch: Any) -> None:
    """Patch the PyTorch operations that behave differently in ONNX. Call this only in the export subprocess."""
    squeeze, attend = torch.squeeze, torch.nn.functional.scaled_dot_product_attention

    def squeeze_keeping_batch(x: Any, dim: Any = None) -> Any:
        """Squeeze a tensor without ever removing the batch dimension, even for a batch of one example."""
        fixed = [at for at, size in enumerate(x.shape) if isinstance(size, int) and size == 1]
        if dim is None:
            return squeeze(x, fixed) if fixed else x
        return squeeze(x, dim)

    def attend_or_zero(
        query: Any, key: Any, value: Any, attn_mask: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        """Compute scaled dot-product attention, with zeros where all keys are masked, as in eager PyTorch."""
        found = attend(query, key, value, attn_mask, *args, **kwargs)
        if attn_mask is None:
            return found
        allowed = attn_mask > -torch.inf if attn_mask.is_floating_point() else attn_mask
        return torch.where(allowed.any(-1, keepdim=True), found, 0.0)

    torch.squeeze = torch.Tensor.squeeze = squeeze_keeping_batch
    torch.nn.functional.scaled_dot_product_attention = attend_or_zero


def _export_module(spec: ModuleSpec) -> bytes:
    torch, module = import_torch(), spec.create_module()
    import_extra("onnxscript", "torch", "exporting")
    _patch_for_export(torch)
    state = {**dict(module.named_parameters()), **persistent_buffers(module)}
    given = [*map(torch.from_numpy, spec.synthetic_inputs(7))]
    base: Any = torch.nn.Module

    class WithContext(base):  # type: ignore[misc]
        def forward(self, tensors: list[Any]) -> Any:
            return spec.call(self.inner, tensors)[0].reshape(-1, spec.labels).float()

    class Stateless(base):  # type: ignore[misc]
        def forward(self, values: list[Any]) -> Any:
            own = dict(zip((f"inner.{name}" for name in state), values[len(given) :], strict=True))
            return torch.func.functional_call(whole, own, (values[: len(given)],))

    whole = WithContext()
    whole.inner = module
    sizes = [None if shared else {0: torch.export.Dim.DYNAMIC} for shared in spec.shared_inputs]
    weights = [tensor.detach().clone() for tensor in state.values()]
    program = torch.onnx.export(
        Stateless().eval(),
        (given + weights,),
        input_names=[*inputs_by_name(given + weights)],
        dynamic_shapes=(sizes + [None] * len(weights),),
        opset_version=OPSET,
        dynamo=True,
        verbose=False,
    )
    return bytes(program.model_proto.SerializeToString())


def main() -> None:
    """Export the pickled ModuleSpec on stdin to a file. On failure, stderr's last line gives the reason."""
    exit_with_parent()
    spec = pickle.load(sys.stdin.buffer)  # noqa: S301  # from onnx_graph()
    try:
        Path(sys.argv[1]).write_bytes(_export_module(spec))
    except Exception as error:  # noqa: BLE001  # the parent process reports it
        cause = error.__cause__ if not isinstance(error, ModelError) and error.__cause__ else error
        reason = str(cause).strip().partition("\n")[0][:300] or type(cause).__name__
        if place := spec.locate(cause):
            reason += f"{place}. Use masks instead of packed sequences, and of branches, loops or shapes that depend on the data"
        sys.exit("\n" + reason)


if __name__ == "__main__":
    main()
