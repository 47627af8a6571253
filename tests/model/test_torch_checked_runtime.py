"""ONNX Runtime predicts only after it has matched PyTorch, and a lack of resources is never permanent."""

from unittest.mock import Mock

import numpy as np
import pytest

from trilith.model.errors import ModelError, ModelOptionsError
from trilith.model.features import FeatureLayout, FidField
from trilith.model.models.pytorch import export, runtimes
from trilith.model.models.pytorch.checked_runtime import CheckedRuntime
from trilith.model.models.pytorch.module import ModuleSpec

LAYOUT = FeatureLayout((FidField("item", 1, "default"), FidField("seen", 1, "default", longest=8)))
SPEC = ModuleSpec("tests.model.modules:Everything", ".", "{}", LAYOUT, 4, 1, 0)
NO_MEMORY = RuntimeError(
    "DefaultCPUAllocator: can't allocate memory: you tried to allocate 8 bytes"
)


def true_logits(arrays, **_):
    return arrays[3].sum((1, 2))[:, None]


class Server:
    """Predicts with a session whose logits are off by `error(entries, lengths)`."""

    def __init__(self):
        self.error = lambda *_: 0
        self.torch = Mock(side_effect=true_logits)
        self.runtime = CheckedRuntime(SPEC, self.run_session)

    def run_session(self, arrays):
        with SPEC.translate_errors("failed"):
            return true_logits(arrays) + self.error(*arrays[3:])

    def request(self, count, *, length=3, is_trained=True):
        """Return the runtime that responded to each request, or "wrong"."""
        arrays = SPEC.synthetic_inputs(2)
        arrays[3][:] = 0
        arrays[3][:, :length] = np.arange(1, 1 + length)[:, None]
        arrays[4][:] = length

        outcomes = []
        for _ in range(count):
            self.torch.reset_mock()
            logits = self.runtime.predict(arrays, [], self.torch, lambda _: is_trained)
            runtime = "torch" if self.torch.called else "onnx"
            outcomes.append(runtime if np.array_equal(logits, true_logits(arrays)) else "wrong")
        return outcomes


def test_untrained_weights_and_empty_histories_prove_nothing():
    server = Server()
    assert server.request(30, is_trained=False) == ["torch"] * 30
    assert server.request(20, length=0) == ["torch"] * 16 + ["onnx"] * 4
    assert server.request(20) == ["torch"] * 16 + ["onnx"] * 4


@pytest.mark.parametrize(
    ("error", "inputs"),
    [
        (lambda *_: 0.01, "real inputs"),
        (lambda _, lengths: not lengths.all(), "an empty history seen"),
        (lambda entries, _: entries[0, 0, 0] == entries[0, 1, 0] != 0, "repeated entries in seen"),
        (lambda _, lengths: lengths.max() == 8, "full histories"),
    ],
)
def test_a_difference_prevents_the_switch(error, inputs, caplog):
    server = Server()
    server.error = error
    assert server.request(40) == ["torch"] * 40
    [message] = caplog.messages
    assert f"for {inputs}" in message


@pytest.mark.parametrize(
    ("error", "wrong"),
    [(lambda *_: np.inf, 0), (Mock(side_effect=IndexError), 0), (lambda *_: 1, 255)],
)
def test_a_later_difference_returns_the_server_to_pytorch(error, wrong, caplog):
    server = Server()
    server.request(16)
    server.error = error
    assert server.request(wrong + 9) == ["wrong"] * wrong + ["torch"] * 9
    assert caplog.text.count("Serving with PyTorch") == 1


def test_a_lack_of_memory_or_an_invalid_request_does_not_reject_the_graph():
    server = Server()
    server.request(16)
    server.error = Mock(side_effect=NO_MEMORY)
    assert server.request(1) == ["torch"]

    server.error = Mock(side_effect=IndexError)
    server.torch.side_effect = SPEC.make_error("failed")
    with pytest.raises(ModelOptionsError):
        server.request(1)

    server.error = lambda *_: 0
    assert server.request(1) == ["onnx"]


@pytest.mark.system
@pytest.mark.parametrize(
    "cause", [NO_MEMORY, RuntimeError("std::bad_alloc"), MemoryError(), OSError(5, "")]
)
def test_only_the_fault_of_a_module_is_a_permanent_reason(monkeypatch, cause):
    pytest.importorskip("torch")
    error = RuntimeError("the export failed")
    error.__cause__ = RuntimeError("no such operator")
    monkeypatch.setattr(export, "_trace_module", Mock(side_effect=error))
    assert export._export_module(SPEC, None).endswith("no such operator")

    error.__cause__.__cause__ = cause
    with pytest.raises(ModelError):
        export._export_module(SPEC, None)


def test_a_session_that_fails_to_start_is_tried_again(monkeypatch):
    monkeypatch.setattr(runtimes, "graph_key", lambda _: "key")
    monkeypatch.setattr(runtimes, "export_in_subprocess", lambda *_: b"graph")
    monkeypatch.setattr(runtimes, "Runtime", Mock(side_effect=[MemoryError, true_logits]))
    served = runtimes._ServedModule(SPEC)

    served.load(None, may_export=True)
    assert served.runtime is None
    served.load(None, may_export=True)
    assert served.runtime is not None
