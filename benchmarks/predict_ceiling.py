"""Compare DeepFM's forward pass with ONNX Runtime, excluding row lookups.

forward_vs_onnx: ONNX Runtime's single-threaded time for the MLP alone (480 inputs, 256, 128, 1), relative to Trilith's
forward pass in Predict. That also concatenates embeddings and computes interactions, but multiplies the 18 fields of the
context only once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from benchmarks.harness import median, seconds
from benchmarks.predict_server import CANDIDATES, CONTEXT, TABLE, features, first_block, model_of
from trilith.model.batch import Batch, FidColumn, Inputs
from trilith.model.features.candidates import Candidates
from trilith.model.features.lookup import LookupBuilder
from trilith.model.pipeline import Pipeline

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import F32

_PASSES = 200


def _onnx_session(layers: list[tuple[F32, F32]]) -> Callable[[F32], object]:
    """An MLP of these weights and biases, with ReLU between them, in one thread."""
    import onnx
    import onnxruntime
    from onnx import TensorProto, helper, numpy_helper

    nodes, constants, at = [], [], "x"
    for i, (weight, bias) in enumerate(layers):
        constants += [
            numpy_helper.from_array(weight, f"w{i}"),
            numpy_helper.from_array(bias, f"b{i}"),
        ]
        nodes.append(helper.make_node("Gemm", [at, f"w{i}", f"b{i}"], [f"h{i}"]))
        at = f"h{i}"
        if i + 1 < len(layers):
            nodes.append(helper.make_node("Relu", [at], [f"r{i}"]))
            at = f"r{i}"
    float32 = TensorProto.FLOAT
    graph = helper.make_graph(
        nodes,
        "mlp",
        [helper.make_tensor_value_info("x", float32, ["n", layers[0][0].shape[0]])],
        [helper.make_tensor_value_info(at, float32, ["n", 1])],
        constants,
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    onnx.checker.check_model(model)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(model.SerializeToString(), options)
    return lambda x: session.run(None, {"x": x})


def forward_vs_onnx(size: int, turns: int) -> float:
    """The ratio for so many candidates."""
    from threadpoolctl import threadpool_limits

    model = model_of("deepfm")
    block = first_block(model)
    dense = {name: delta.weights for name, delta in block.dense.items()}
    inputs = _inputs(size, model.row_width, dense)
    layers = [(dense[f"mlp.{i}.weight"], dense[f"mlp.{i}.bias"]) for i in range(2)]
    layers.append((dense["mlp.out.weight"].reshape(-1, 1), np.zeros(1, np.float32)))
    run = _onnx_session(layers)
    candidates = _candidates(inputs)
    pipeline = Pipeline.from_model(model)
    x = np.random.default_rng(5).normal(0, 0.05, (size, len(layers[0][0]))).astype(np.float32)

    def repeat(work: Callable[[], object]) -> None:
        for _ in range(_PASSES):
            work()

    ratios = []
    with threadpool_limits(1):
        for _ in range(turns + 1):
            theirs = seconds(repeat, lambda: run(x))
            ours = seconds(repeat, lambda: pipeline.forward_candidates(candidates))
            ratios.append(theirs / ours)
    return median(ratios[1:])


def _candidates(inputs: Inputs) -> Candidates:
    """Return the inputs as Predict passes them, with the context's fields stored once."""
    lookup = inputs.lookups[TABLE]
    shared = [lookup.inverse[name][:1] for name in CONTEXT]
    return Candidates(
        layout=features().layout,
        size=inputs.batch.size,
        order=np.arange(len(CONTEXT) + len(CANDIDATES)),
        shared=len(CONTEXT),
        places=np.concatenate(shared + [lookup.inverse[name] for name in CANDIDATES]),
        fids=lookup.fids,
        rows=inputs.rows[TABLE],
        numbers=inputs.batch.dense,
        dense=inputs.dense,
    )


def _inputs(size: int, width: int, dense: dict[str, F32]) -> Inputs:
    rng = np.random.default_rng(6)
    columns = {}
    for slot, name in enumerate((*CONTEXT, *CANDIDATES), start=1):
        ids = rng.integers(0, 1_000, 1 if name in CONTEXT else size).astype(np.uint64)
        fids = np.broadcast_to(ids, size) | np.uint64(slot << 48)
        columns[name] = FidColumn(np.ascontiguousarray(fids))
    batch = Batch(size, columns, np.empty((size, 0), np.float32), np.zeros(size, np.int64))
    lookups = LookupBuilder(features().tables).build(batch)
    rows = rng.normal(0, 0.05, (len(lookups[TABLE].fids), width)).astype(np.float32)
    return Inputs(batch, lookups, {TABLE: rows}, dense)
