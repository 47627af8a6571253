"""Lazy imports of optional dependencies, with an error that names the extra to install."""

from __future__ import annotations

import importlib
from typing import Any

from trilith.model.errors import MissingExtraError


def import_extra(module: str, extra: str, what: str) -> Any:
    """Import an optional dependency, or raise MissingExtraError. `what` names the operation that needs it."""
    try:
        return importlib.import_module(module)
    except ModuleNotFoundError as error:
        raise MissingExtraError(extra, what) from error


def onnx_session(model: bytes | str, extra: str) -> Any:
    """Create a single-threaded, fork-safe ONNX Runtime session. Raises MissingExtraError if unavailable."""
    runtime = import_extra("onnxruntime", extra, "running an ONNX model")
    runtime.disable_telemetry_events()
    options = runtime.SessionOptions()
    options.intra_op_num_threads = options.inter_op_num_threads = 1
    return runtime.InferenceSession(model, options, providers=["CPUExecutionProvider"])
