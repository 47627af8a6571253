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
        feed |= _feature_inputs(name, field, examples)
    return SESSION.run(None, {node.name: feed[node.name] for node in SESSION.get_inputs()})[0]


def _feature_inputs(name, field, examples):
    """Return all inputs that the model may need for one ID feature. Lists are padded with zeros."""
    fid_lists = [fids_of(name, example) for example in examples]
    lengths = [len(fids) for fids in fid_lists]
    longest = field["longest"] or max(1, *lengths)
    width = INPUTS["tables"][field["table"]]["width"]

    rows = np.zeros((len(examples), longest, width), np.float32)
    for index, fids in enumerate(fid_lists):
        for position, fid in enumerate(fids):
            rows[index, position] = row_of(field["table"], fid)

    first_fids = [fids[0] if fids else 0 for fids in fid_lists]
    inputs = {
        f"rows:{name}": rows if field["pooling"] else rows[:, 0],
        f"lengths:{name}": np.array(lengths, np.int64),
        f"fids:{name}": np.array(first_fids, np.uint64).view(np.int64),
    }

    if field["weighted"]:
        weights = np.zeros((len(examples), longest), np.float32)
        for index, example in enumerate(examples):
            for position, (_, weight) in enumerate(entries_of(field, example)):
                weights[index, position] = weight
        inputs[f"weights:{name}"] = weights
    return inputs


if __name__ == "__main__":
    for number, line in enumerate(sys.stdin.buffer, start=1):
        try:
            if line.strip():
                print(*predict([json.loads(line)])[0])
        except ValueError as error:
            sys.exit(f"line {number}: {error}")
