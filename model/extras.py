"""Libraries that come with extras: imported where they are used, and asked for by name where they are missing."""

from __future__ import annotations

import importlib
from typing import Any

from trilith.model.errors import MissingExtraError


def import_extra(module: str, extra: str, what: str) -> Any:
    """A library that comes with an extra. what: needs it. Raises MissingExtraError."""
    try:
        return importlib.import_module(module)
    except ModuleNotFoundError as error:
        raise MissingExtraError(extra, what) from error


def session_of(model: bytes | str, extra: str) -> Any:
    """What runs a model, or a file with one, in the caller's thread: so it survives a fork. Raises MissingExtraError."""
    runtime = import_extra("onnxruntime", extra, "running ONNX")
    runtime.disable_telemetry_events()
    options = runtime.SessionOptions()
    options.intra_op_num_threads = options.inter_op_num_threads = 1
    return runtime.InferenceSession(model, options, providers=["CPUExecutionProvider"])
