"""Build the files that an ONNX export adds to a Parquet export.

model.onnx    computes predictions from embeddings and numeric inputs; includes the dense weights
inputs.json   describes the features and the default embedding of unknown IDs
score.py      runs the model, using features.py to convert raw values to inputs
"""

from __future__ import annotations

import json
import logging
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from trilith.base.clock import SystemClock
from trilith.base.errors import IncompatibleModelError, SpecError
from trilith.base.units import WarningMessage
from trilith.cluster.admin.offline.onnx_check import check_exported_module
from trilith.cluster.admin.offline.parquet_export import table_file_names
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.opening.checkpoint import Checkpoint
from trilith.job.planner import resolve_job_config
from trilith.job.schema.compatibility import require_compatible
from trilith.model.errors import ModelError
from trilith.model.features import Numeric
from trilith.model.graph import GraphInputs, Value, concat_tensors
from trilith.model.pipeline import Pipeline
from trilith.model.value import EXPECTED_VALUE, ValueFormula
from trilith.ps.admission import AdmitAll
from trilith.ps.store.changes.label_change import describe_label_changes
from trilith.ps.store.changes.label_plan import plan_labels
from trilith.ps.store.description import describe_model
from trilith.serving.sharded.part import NO_BUCKETS

if TYPE_CHECKING:
    from trilith.job.model_spec import ModelSpec
    from trilith.model.features.pair_counts import PairCounts
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest

_ASSETS = Path(__file__).with_name("assets")


def build_onnx_files(job: Path, location: Location, manifest: Manifest) -> dict[str, bytes]:
    """Return the contents of the ONNX export's files by name. `job` is the job file. Raises SpecError or StoreError."""
    try:
        loaded = load_job(job)
        require_compatible(loaded.document, "ONNX export")
        checkpoint = Checkpoint.of(resolve_job_config(loaded), location, manifest, _log_warning)
        _require_stored_labels(checkpoint)
        # The graph contains only the dense variables, so no rows are loaded.
        dense = checkpoint.read_replica(SystemClock(), buckets=NO_BUCKETS).read({}).dense

        spec = checkpoint.spec
        model = Pipeline.from_model(spec.make_model())
        inputs = GraphInputs.from_layout(spec.examples.features.layout, model.width_of, dense)
        outputs = model.loss.to_onnx(model.to_onnx(inputs))
        value = spec.examples.features.value
        if value is not None:
            outputs = concat_tensors([outputs, _value_to_onnx(value, outputs)])
        graph = outputs.graph.serialize("predictions", outputs, len(_output_names(spec)))
        check_exported_module(spec, model, location, manifest)
    except (JobFileError, ModelError) as error:
        raise SpecError(str(error)) from error

    return {
        "model.onnx": graph,
        "inputs.json": json.dumps(
            _describe_inputs(spec, model.row_width, table_file_names(manifest)), indent=2
        ).encode(),
        **{name: (_ASSETS / name).read_bytes() for name in ("score.py", "features.py")},
    }


def _require_stored_labels(checkpoint: Checkpoint) -> None:
    """Raise IncompatibleModelError if the job's labels need other rows, because rows are exported as stored."""
    stored_model = checkpoint.manifest.description
    job_model = describe_model(checkpoint.spec.shards)
    if plan_labels(stored_model, job_model, ()).tables:
        raise IncompatibleModelError(
            checkpoint.location.url,
            describe_label_changes(stored_model, job_model),
            "give --job the job file that trained this checkpoint, or run trilith train first",
        )


def _log_warning(message: str) -> None:
    """Log a warning about the model. Damaged files are reported later, when the rows are read."""
    if isinstance(message, WarningMessage):
        logging.getLogger(__name__).warning("%s", message)


def _value_to_onnx(value: ValueFormula, predictions: Value) -> Value:
    """Add ValueFormula.expected() to an ONNX graph, with the shape [n, 1]."""
    # Each term is a label's weight times its prediction, times the predictions of the labels that it is conditional
    # on.
    terms = []
    for label, weight in enumerate(value.weights):
        terms.append(predictions.columns(label, label + 1) * float(weight))
        for condition in value.conditions[label]:
            terms[-1] *= predictions.columns(condition, condition + 1)
    return concat_tensors(terms).sum(1, keepdims=True)


def _output_names(spec: ModelSpec) -> tuple[str, ...]:
    names = spec.examples.output_names
    return names if spec.examples.features.value is None else (*names, EXPECTED_VALUE)


def _describe_crossed_keys(pairs: PairCounts, file: str) -> dict[str, Any]:
    """Describe the pair counts for assets/features.py.

    A key is a feature or a pair of features, its *members*, whose values have label counts. Each key is listed as
    (feature ID prefix, members). The first key has no members, and counts all examples.
    """
    # Only numeric members have a salt, so None marks a member that is an ID.
    members = [
        [member._asdict() | {"salt": getattr(member, "salt", None)} for member in key]
        for key in ((), *pairs.counted)
    ]
    keys = [*zip(pairs.key_rules.prefixes.tolist(), members, strict=True)]
    return {
        "file": file,
        "first": pairs.first,
        "width": pairs.width,
        "keys": keys,
        "prior": pairs.prior,
    }


def _describe_inputs(spec: ModelSpec, width: int, files: dict[str, str]) -> dict[str, Any]:
    """Return the contents of inputs.json. `files` maps each table to its Parquet file."""
    features = spec.examples.features
    shard = spec.shards[0]
    missing_tables = features.tables.keys() - files.keys()
    if missing_tables:
        raise SpecError(
            f"the checkpoint has no table {next(iter(missing_tables))}; give --job the job file that trained this checkpoint"
        )

    numbers: dict[str, dict[str, Any]] = {}
    for dense in features.dense:
        numbers[dense.name] = {"kind": dense.kind, **dense.identity_settings()}
        if isinstance(dense, Numeric):
            numbers[dense.name]["number_format"] = dense.number_format
            numbers[dense.name]["ignore_invalid"] = dense.ignore_invalid

    pairs = None
    if features.pair_counts is not None:
        pairs = _describe_crossed_keys(features.pair_counts, files[features.pair_counts.table])

    # assets/features.py explains the members that it reads in its docstring.
    return {
        "predictions": _output_names(spec),
        "width": width,
        "ids": {
            feature.name: {"kind": feature.kind, **feature.identity_settings(), **asdict(field)}
            for feature, field in zip(features.fid_features, features.layout.fields, strict=True)
        },
        "numbers": numbers,
        "pairs": pairs,
        "held": features.held,
        "computed": [feature.name for feature in features.computed],
        "rounds_fractions": features.missing.rounds_fractions,
        "missing": [*map(features.missing.canonical, features.missing.texts)],
        "missing_numbers": [*features.missing.texts, *features.missing.in_numbers],
        "seed": shard.seed,
        "tables": {
            table.name: {
                "file": files[table.name],
                "width": table.width,
                "served_as": table.served_as,
                **asdict(table.initializer),
                "slots_with_admission": [
                    policy.slot for policy in table.slots if policy.admission != AdmitAll()
                ],
            }
            for table in shard.tables
            if table.name in features.tables
        },
    }
