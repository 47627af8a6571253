"""Export a PyTorch module to ONNX. Its parameters are graph inputs, so one export serves all model versions.

The exporter patches PyTorch while it traces, which would break other threads, so it runs in a subprocess.
"""

from __future__ import annotations

import os
import pickle
import re
import subprocess
import sys
import traceback
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.job_code.pinning import pin_code, pinned_code
from trilith.base.system import exit_with_parent, lower_priority
from trilith.model.errors import ModelError
from trilith.model.extras import import_extra, onnx_session
from trilith.model.graph import OPSET
from trilith.model.models.pytorch.fingerprint import TRACED_EXAMPLES, graph_key
from trilith.model.models.pytorch.module import import_torch, persistent_buffers
from trilith.model.models.pytorch.parity import RuntimePair
from trilith.ps.store.records.graphs import EXPORT_DEADLINE_S

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.base.arrays import F32
    from trilith.model.models.pytorch.module import Arrays, ModuleSpec

# Requests come first, but the export still gets a quarter of a busy core.
_NICENESS = 5
# PyTorch and ONNX Runtime report a lack of resources as a generic error, so only its text identifies it.
_LACK_OF_RESOURCES = re.compile(
    r"(can't|cannot|could not|failed to|unable to) allocate|alloc\w* fail|bad.alloc|DefaultCPUAllocator"
    r"|out ?of ?memory|not enough memory|MemoryError|can't start new thread|temporarily unavailable"
    r"|no space left|quota exceeded|too many open files|input/output error",
    re.IGNORECASE,
)
_DEPENDS_ON_DATA = re.compile(r"data.?dependent|pack_padded|pad_packed", re.IGNORECASE)


def is_transient(error: BaseException) -> bool:
    """Return whether an error comes from the machine instead of the module, so that another attempt may succeed."""
    return any(
        isinstance(cause, ImportError | MemoryError | OSError)
        or _LACK_OF_RESOURCES.search(f"{type(cause).__name__}: {cause}")
        for cause in _error_chain(error)
    )


def _error_chain(error: BaseException | None) -> Iterator[BaseException]:
    seen = set()
    while error is not None and id(error) not in seen:
        yield error
        seen.add(id(error))
        error = error.__cause__ or error.__context__


def inputs_by_name(values: Sequence[Any]) -> dict[str, Any]:
    """Map ONNX input names to `values`, which lists the module's inputs, parameters and buffers."""
    return {f"given_{at}": value for at, value in enumerate(values)}


class Runtime:
    """A thread-safe ONNX Runtime session for an exported module. Benchmark: benchmarks.pytorch."""

    def __init__(self, spec: ModuleSpec, graph: bytes) -> None:
        self._spec = spec
        with spec.translate_errors("cannot be run by ONNX Runtime"):
            self._session = onnx_session(graph, "torch")
        # The name "given_3" of inputs_by_name() stands for values[3].
        self._input_indexes = {
            node.name: int(node.name.split("_")[1]) for node in self._session.get_inputs()
        }

    def __call__(self, values: Sequence[Any]) -> Any:
        """Run the ONNX model on the module's inputs, parameters and buffers, and return logits [n, labels]."""
        inputs = {name: values[at] for name, at in self._input_indexes.items()}
        with self._spec.translate_errors("failed"):
            return self._session.run(None, inputs)[0]


def export_in_subprocess(spec: ModuleSpec, key: str | None) -> bytes | str:
    """Return the module's verified ONNX graph, or the reason that it has none. This takes many seconds.

    key: The graph_key() that the module must also have in the subprocess, which imports its pinned code again.
    Raises ModelError if another attempt may succeed.
    """
    try:
        done = subprocess.run(  # noqa: S603  # this module
            [sys.executable, "-P", "-m", __name__],
            input=pickle.dumps((pinned_code(), spec, key)),
            capture_output=True,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            timeout=EXPORT_DEADLINE_S,
            check=False,
            process_group=0,  # Ctrl-C is for the parent
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ModelError(f"{spec.path} was not exported to ONNX: {error}") from error

    if done.returncode or not done.stdout:
        why = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        if done.returncode < 0:
            why = f"the exporter was killed by signal {-done.returncode}"
        raise ModelError(f"{spec.path} was not exported to ONNX: {why}")
    result: bytes | str = pickle.loads(done.stdout)  # noqa: S301  # from main()
    return result


def verify_graph(spec: ModuleSpec, graph: bytes) -> None:
    """Compare a graph with the module on synthetic inputs, at batch sizes that were not traced. Raises ModelError.

    This rejects a graph early. Only real inputs and trained weights can show that it is fit to serve.
    """
    torch = import_torch()
    module = spec.create_module()
    rng = np.random.default_rng(0)
    runtime = Runtime(spec, graph)
    weights = [parameter.detach().numpy() for parameter in module.parameters()]
    for array in weights:  # a layer that starts at zero would hide the layers below it
        if array.dtype.kind == "f":
            array += 0.05 * rng.standard_normal(array.shape, np.float32)
    weights += [buffer.numpy() for buffer in persistent_buffers(module).values()]

    def run_torch(arrays: Arrays, *, is_synthetic: bool) -> F32:
        logits = spec.logits(module, [*map(torch.from_numpy, arrays)], is_synthetic=is_synthetic)
        return np.asarray(logits.detach().numpy())

    pair = RuntimePair(spec, run_torch, lambda arrays: runtime(arrays + weights))
    for examples in (1, 12):  # both differ from TRACED_EXAMPLES
        pair.compare_with_all_variants(spec.synthetic_inputs(examples), is_synthetic=True)


def _patch_for_export(torch: Any) -> ExitStack:
    """Patch the PyTorch operations that behave differently in ONNX, until the returned context ends."""
    squeeze = torch.squeeze
    attend = torch.nn.functional.scaled_dot_product_attention
    one_hot = torch.nn.functional.one_hot
    patches = ExitStack()

    def squeeze_keeping_batch(x: Any, dim: Any = None) -> Any:
        """Squeeze a tensor without ever removing the batch dimension, even for a batch of one example."""
        fixed = [axis for axis, size in enumerate(x.shape) if isinstance(size, int) and size == 1]
        if dim is None:
            return squeeze(x, fixed) if fixed else x
        return squeeze(x, dim)

    def attend_or_zero(
        query: Any, key: Any, value: Any, attn_mask: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        """Compute scaled dot-product attention, with zeros where all keys are masked, as in eager PyTorch."""
        attended = attend(query, key, value, attn_mask, *args, **kwargs)
        if attn_mask is None:
            return attended
        allowed = attn_mask > -torch.inf if attn_mask.is_floating_point() else attn_mask
        return torch.where(allowed.any(-1, keepdim=True), attended, 0.0)

    def rejecting_negative(select: Any, position: int) -> Any:
        """Make ONNX reject a negative index as PyTorch's `select` does, instead of counting it from the end.

        position: The place of the index among the positional arguments of `select`.
        """

        def out_of_range_if_negative(index: Any) -> Any:
            return index.masked_fill(index < 0, torch.iinfo(torch.int32).max)

        def checked(*args: Any, **kwargs: Any) -> Any:
            positional = list(args)
            if "index" in kwargs:
                kwargs["index"] = out_of_range_if_negative(kwargs["index"])
            else:
                positional[position] = out_of_range_if_negative(positional[position])
            return select(*positional, **kwargs)

        return checked

    def one_hot_in_range(tensor: Any, num_classes: int = -1) -> Any:
        """Reject a class that is out of range, for which ONNX would return zeros."""
        if num_classes > 0:
            # A lookup in [0, 1, ...] returns each class unchanged, but fails if it is out of range.
            tensor = torch.embedding(torch.arange(num_classes)[:, None], tensor)[..., 0]
        return one_hot(tensor, num_classes)

    def finite_logsigmoid(input: Any) -> Any:  # noqa: A002  # PyTorch's name
        """Avoid the exporter's log(sigmoid(x)), which is infinite for large negative inputs."""
        return -torch.nn.functional.softplus(-input)

    def patch(owner: Any, name: str, function: Any) -> None:
        patches.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, function)

    patch(torch.nn.functional, "scaled_dot_product_attention", attend_or_zero)
    patch(torch.nn.functional, "one_hot", one_hot_in_range)
    patch(torch.nn.functional, "logsigmoid", finite_logsigmoid)
    patch(torch, "embedding", rejecting_negative(torch.embedding, position=1))
    for owner in (torch, torch.Tensor):
        patch(owner, "squeeze", squeeze_keeping_batch)
        for name in ("gather", "index_select"):
            patch(owner, name, rejecting_negative(getattr(owner, name), position=2))
    return patches


def _trace_module(spec: ModuleSpec, module: Any) -> bytes:
    """Return a serialized ONNX model whose inputs are the module's inputs, then its parameters, and then its buffers.

    WithContext runs the module from a flat list of inputs, including any encode_context(). Stateless runs that
    wrapper with the parameters and buffers taken from its own inputs.
    """
    torch = import_torch()
    state = {**dict(module.named_parameters()), **persistent_buffers(module)}
    inputs = [*map(torch.from_numpy, spec.synthetic_inputs(TRACED_EXAMPLES))]
    base: Any = torch.nn.Module

    class WithContext(base):  # type: ignore[misc]
        def forward(self, tensors: list[Any]) -> Any:
            return spec.call(self.inner, tensors)[0].reshape(-1, spec.labels).float()

    class Stateless(base):  # type: ignore[misc]
        def forward(self, values: list[Any]) -> Any:
            named_state = dict(
                zip((f"inner.{name}" for name in state), values[len(inputs) :], strict=True)
            )
            return torch.func.functional_call(wrapper, named_state, (values[: len(inputs)],))

    wrapper = WithContext()
    wrapper.inner = module
    # Only the batch dimension may vary. A shared input always has one row.
    sizes = [None if shared else {0: torch.export.Dim.DYNAMIC} for shared in spec.shared_inputs]
    weights = [tensor.detach() for tensor in state.values()]
    program = torch.onnx.export(
        Stateless().eval(),
        (inputs + weights,),
        input_names=[*inputs_by_name(inputs + weights)],
        dynamic_shapes=(sizes + [None] * len(weights),),
        opset_version=OPSET,
        dynamo=True,
        verbose=False,
    )

    model = program.model_proto
    if any(node.op_type == "Log" for node in model.graph.node):
        _use_exact_sigmoids(model.graph)
    return bytes(model.SerializeToString())


def _use_exact_sigmoids(graph: Any) -> None:
    """Replace each Sigmoid of an ONNX graph with 1 / (1 + exp(-x)).

    ONNX Runtime's faster approximation rounds small results to 0, whose logarithm is infinite.
    """
    make_node = import_extra("onnx", "torch", "exporting").helper.make_node
    nodes = []
    for node in graph.node:
        if node.op_type != "Sigmoid":
            nodes.append(node)
            continue

        [x] = node.input
        [y] = node.output
        nodes += [
            make_node("Constant", [], [f"{y}.float"], value_float=1.0),
            make_node("CastLike", [f"{y}.float", x], [f"{y}.one"]),
            make_node("Neg", [x], [f"{y}.negated"]),
            make_node("Exp", [f"{y}.negated"], [f"{y}.odds"]),
            make_node("Add", [f"{y}.one", f"{y}.odds"], [f"{y}.sum"]),
            make_node("Div", [f"{y}.one", f"{y}.sum"], [y]),
        ]

    graph.ClearField("node")
    graph.node.extend(nodes)


def _export_module(spec: ModuleSpec, key: str | None) -> bytes | str:
    """Do the work of export_in_subprocess()."""
    torch = import_torch()
    torch.set_num_threads(1)
    if key is not None and key != graph_key(spec):
        raise ModelError(
            "its code has changed since the server started, or differs between processes. Restart the server"
        )
    for library in ("onnxscript", "onnxruntime"):
        import_extra(library, "torch", "exporting")

    module = spec.create_module()
    try:
        with _patch_for_export(torch):
            graph = _trace_module(spec, module)
        del module  # the verification creates its own
        verify_graph(spec, graph)
    except Exception as error:
        if is_transient(error):
            *_, cause = _error_chain(error)
            raise ModelError(_first_line(cause)) from error
        return _describe_failure(spec, error)
    return graph


def _describe_failure(spec: ModuleSpec, error: Exception) -> str:
    if isinstance(error, ModelError):
        return str(error)

    cause = error.__cause__ or error
    reason = _first_line(cause) + spec.locate(cause)
    if _DEPENDS_ON_DATA.search("".join(traceback.format_exception(cause))):
        reason += ". Use masks instead of packed sequences, and of branches, loops or shapes that depend on the data"
    return f"{spec.path} cannot be exported to ONNX: {reason}"


def _first_line(error: BaseException) -> str:
    return str(error).strip().partition("\n")[0][:300] or type(error).__name__


def main() -> None:
    """Read pickled arguments from stdin, and write the pickled result to stdout, or an error as stderr's last line."""
    exit_with_parent()
    lower_priority(_NICENESS)
    with os.fdopen(os.dup(1), "wb") as output:
        os.dup2(2, 1)  # the module may print
        code, spec, key = pickle.load(sys.stdin.buffer)  # noqa: S301
        pin_code(code)
        try:
            pickle.dump(_export_module(spec, key), output)
        except ModelError as error:
            sys.exit(f"\n{error}")


if __name__ == "__main__":
    main()
