"""Predict without Trilith: python score.py < examples.jsonl. Needs numpy, onnxruntime, pyarrow, xxhash."""

import json
import sys
from collections.abc import Mapping

import numpy as np
import onnxruntime
from features import HERE, INPUTS, entries_of, fids_of, numbers_of, row_of

SESSION = onnxruntime.InferenceSession(HERE / "model.onnx")


def predict(examples):
    """Return float32[examples, predictions]. Each example maps columns to values. Raises ValueError for an unusable value."""
    if not all(isinstance(example, Mapping) for example in examples):
        raise ValueError("each example must be a JSON object that maps column names to values")
    feed = {"numbers": np.array([numbers_of(example) for example in examples], np.float32)}
    for name, field in INPUTS["ids"].items():
        fids = [fids_of(name, example) for example in examples]
        longest = field["longest"] or max(1, *map(len, fids))
        rows = np.zeros(
            (len(examples), longest, INPUTS["tables"][field["table"]]["width"]), np.float32
        )
        for at, own in enumerate(fids):
            rows[at, : len(own)] = [row_of(field["table"], fid) for fid in own] or 0
        feed[f"rows:{name}"] = rows if field["pooling"] else rows[:, 0]
        if field["weighted"]:
            weights = ([w for _, w in entries_of(field, example)] for example in examples)
            feed[f"weights:{name}"] = np.float32([w + [0] * (longest - len(w)) for w in weights])
        feed[f"lengths:{name}"] = np.array([*map(len, fids)], np.int64)
        feed[f"fids:{name}"] = np.array([(own or [0])[0] for own in fids], np.uint64).view(np.int64)
    return SESSION.run(None, {node.name: feed[node.name] for node in SESSION.get_inputs()})[0]


if __name__ == "__main__":
    for number, line in enumerate(sys.stdin.buffer, start=1):
        try:
            if line.strip():
                print(*predict([json.loads(line)])[0])
        except ValueError as error:
            sys.exit(f"line {number}: {error}")
