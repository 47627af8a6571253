"""A small builder that a model's to_onnx() method uses to express its forward pass in ONNX.

Values support array-style operators. The onnx library is imported only when a graph is created.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.model.errors import ModelError
from trilith.model.extras import import_extra
from trilith.model.features.layout import LEAST_WEIGHT_SUM

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.features import FeatureLayout

OPSET = 20
_IR_VERSION = 10
_FLOAT = 1  # onnx.TensorProto.FLOAT


@dataclass(frozen=True, slots=True)
class Value:
    """A tensor in an ONNX graph. Its operators also accept arrays and numbers."""

    graph: Graph
    name: str

    def apply(self, operator: str, *others: Any, **attributes: Any) -> Value:
        """Apply an ONNX operator to this tensor and `others`."""
        return self.graph.add_node(operator, self, *others, **attributes)

    def __add__(self, other: Any) -> Value:
        return self.apply("Add", other)

    def __sub__(self, other: Any) -> Value:
        return self.apply("Sub", other)

    def __mul__(self, other: Any) -> Value:
        return self.apply("Mul", other)

    def __matmul__(self, other: Any) -> Value:
        return self.apply("MatMul", other)

    def scaled(self, factor: Any, offset: Any) -> Value:
        return self.apply("Mul", factor).apply("Add", offset)

    def sum(self, axis: int, *, keepdims: bool = False) -> Value:
        return self.apply("ReduceSum", [axis], keepdims=int(keepdims))

    def columns(self, begin: int, end: int) -> Value:
        """Return the slice [..., begin:end]."""
        return self.apply("Slice", [begin], [end], [-1])

    def expand_dims(self, axis: int) -> Value:
        """Insert an axis of size 1."""
        return self.apply("Unsqueeze", [axis])

    def to_float(self) -> Value:
        return self.apply("Cast", to=_FLOAT)


def concat_tensors(values: Sequence[Value]) -> Value:
    """Concatenate tensors along axis 1."""
    return values[0].apply("Concat", *values[1:], axis=1)


class Graph:
    """An ONNX graph under construction, with its nodes in execution order."""

    def __init__(self) -> None:
        self._onnx = import_extra("onnx", "onnx", "exporting to ONNX")
        self._graph = self._onnx.GraphProto(name="trilith")

    def add_input(self, name: str, dtype: type, *shape: int | str) -> Value:
        """Declare a graph input, unless it exists. `shape` excludes the batch axis."""
        if all(graph_input.name != name for graph_input in self._graph.input):
            self._graph.input.append(self._value_info(name, dtype, shape))
        return Value(self, name)

    def add_node(self, operator: str, *inputs: Any, **attributes: Any) -> Value:
        """Append an operator and return its output. Inputs that are not Values become constants."""
        name = f"@{operator}.{len(self._graph.node)}"
        self._add_node(operator, inputs, name, **attributes)
        return Value(self, name)

    def inline_model(self, model: bytes, inputs: Mapping[str, Any]) -> Value:
        """Inline another ONNX model of the same OPSET with the named inputs, and return its only output."""
        prefix = f"@{len(self._graph.node)}/"
        other = self._onnx.compose.add_prefix(self._onnx.load_from_string(model), prefix).graph
        for graph_input in other.input:
            self._add_node(
                "Identity", [inputs[graph_input.name.removeprefix(prefix)]], graph_input.name
            )
        self._graph.initializer.extend(other.initializer)
        self._graph.node.extend(other.node)
        return Value(self, other.output[0].name)

    def serialize(self, name: str, output: Value, width: int) -> bytes:
        """Serialize the graph as an ONNX model with one named output, float32[n, width]."""
        helper = self._onnx.helper
        self._add_node("Identity", [output], name)
        self._graph.output.append(self._value_info(name, np.float32, (width,)))
        model = helper.make_model(
            self._graph,
            producer_name="trilith",
            ir_version=_IR_VERSION,
            opset_imports=[helper.make_opsetid("", OPSET)],
        )
        self._onnx.checker.check_model(model)
        return bytes(model.SerializeToString())

    def _add_node(self, operator: str, inputs: Sequence[Any], name: str, **attributes: Any) -> None:
        names = [
            operand.name if isinstance(operand, Value) else self._add_constant(operand)
            for operand in inputs
        ]
        self._graph.node.append(self._onnx.helper.make_node(operator, names, [name], **attributes))

    def _add_constant(self, value: Any) -> str:
        array = np.asarray(value)
        name = f"@constant.{len(self._graph.initializer)}"
        array = array.astype(np.float32) if array.dtype.kind == "f" else array
        self._graph.initializer.append(self._onnx.numpy_helper.from_array(array, name))
        return name

    def _value_info(self, name: str, dtype: type, shape: Sequence[int | str]) -> Any:
        kind = self._onnx.helper.np_dtype_to_tensor_dtype(np.dtype(dtype))
        return self._onnx.helper.make_tensor_value_info(name, kind, ["n", *shape])


class PaddedField(NamedTuple):
    """A multi-valued field in ONNX: zero-padded rows [n, longest, width] and their lengths (int64[n])."""

    rows: Value
    lengths: Value
    weights: Value | None = None  # [n, longest], zero-padded

    @property
    def mean_pooling_weight(self) -> Value:
        """Each embedding's weight in mean pooling, 1 / max(list length, 1), with shape [n, 1]."""
        return self.lengths.to_float().apply("Max", 1.0).apply("Reciprocal").expand_dims(1)

    def pool(self, pooling: str) -> Value:
        """Return the pooled rows, [n, width].

        The weighted sum of the rows is divided by the sum of the absolute weights for "mean", and by the root of the
        sum of the squared weights for "sqrtn". Without weights, both of these sums are the list's length.
        """
        rows = self.rows * self.weights.expand_dims(2) if self.weights else self.rows
        total = rows.sum(1)
        if pooling not in ("mean", "sqrtn"):
            return total

        scale = self.mean_pooling_weight
        if self.weights:
            sums = self.weights.apply("ReduceL1" if pooling == "mean" else "ReduceSumSquare", [1])
            scale = sums.apply("Max", LEAST_WEIGHT_SUM).apply("Reciprocal")
        return total * (scale if pooling == "mean" else scale.apply("Sqrt"))


class GraphInputs(NamedTuple):
    """The input tensors of a model's ONNX graph.

    rows: Each feature's pooled embeddings, [n, width]. lists: The embeddings before pooling.
    numbers: The numeric inputs, [n, dense_width]. dense: The dense variables, as graph constants.
    """

    rows: Mapping[str, Value]
    lists: Mapping[str, PaddedField]
    numbers: Value
    dense: Mapping[str, F32]

    @classmethod
    def from_layout(
        cls, layout: FeatureLayout, width_of: Callable[[str], int], dense: Mapping[str, F32]
    ) -> GraphInputs:
        """Create a graph with the inputs `rows:FEATURE`, `numbers`, and a list's `lengths:` and `weights:`."""
        graph = Graph()
        rows = {}
        lists = {}
        for field in layout.fields:
            name = field.name
            width = width_of(field.table)
            if field.pooling is None:
                rows[name] = graph.add_input(f"rows:{name}", np.float32, width)
                continue

            longest = field.longest or f"longest:{name}"
            lists[name] = PaddedField(
                graph.add_input(f"rows:{name}", np.float32, longest, width),
                graph.add_input(f"lengths:{name}", np.int64),
                graph.add_input(f"weights:{name}", np.float32, longest) if field.weighted else None,
            )
            rows[name] = lists[name].pool(field.pooling)
        return cls(rows, lists, graph.add_input("numbers", np.float32, layout.dense_width), dense)

    def apply_model(self, model: object) -> Value:
        """Add a model's forward pass and return its logits [n, labels]. Raises ModelError if unsupported."""
        write = getattr(model, "to_onnx", None)
        if write is None:
            raise ModelError(
                "this model does not support ONNX export; export it with --format parquet"
            )
        logits: Value = write(self)
        return logits

    def stack_fields(self, layout: FeatureLayout) -> Value:
        """Stack the rows of all fields into [n, fields, width]."""
        return concat_tensors([self.rows[field.name].expand_dims(1) for field in layout.fields])

    def linear_term(self, variable: str) -> Value:
        """Return the bias plus the weighted dense inputs, [n, 1]; see model.models.linear."""
        # Prepend a column of ones, because the variable's first weight is the bias.
        pads = [0, 1, 0, 0]  # rows before, columns before, rows after, columns after
        return self.numbers.apply("Pad", pads, 1.0) @ self.dense[variable][:, None]

    def concat_with_dense(self, vectors: Value) -> Value:
        """Concatenate embeddings [n, fields, dim] with the dense inputs to form the first layer's input."""
        return concat_tensors([vectors.apply("Flatten"), self.numbers])


def pairwise_products(vectors: Value) -> Value:
    """Sum the elementwise products of all pairs of fields: [n, fields, dim] -> [n, dim]."""
    # The square of the sum has each pair's product twice, plus the square of each field.
    sums = vectors.sum(1)
    return (sums * sums - (vectors * vectors).sum(1)) * 0.5
