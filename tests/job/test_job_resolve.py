"""Good job files, and the plans they resolve to."""

from __future__ import annotations

import math
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from tests.e2e.jobs import job_text
from tests.model.ratio import Ratio
from trilith.base.errors import SpecError
from trilith.base.section import to_seconds
from trilith.base.units import format_duration
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_job_config, resolve_plan
from trilith.job.schema.document import parse_document
from trilith.job.schema.features import make_feature_section
from trilith.model.assembly.event_time import EventTimeSpec, OffsetClock
from trilith.model.columns.missing import MissingStrings
from trilith.model.features import (
    KINDS,
    Bucketised,
    Categorical,
    Cross,
    MultiValued,
    Numeric,
)
from trilith.ps.admission import AdmitAfter, AdmitAll
from trilith.ps.optimizers import GAINS, AdaGrad, Kalman, RowwiseAdaGrad
from trilith.ps.shard.buckets import dense_owner_shard, even_shard_map
from trilith.ps.stream import display_name

if TYPE_CHECKING:
    from trilith.job.plan import Plan

EXAMPLES = Path(__file__).parents[2] / "examples"


def plan_of(**changes: Any) -> Plan:
    return resolve_job_config(parse_job(job_text(**changes)))


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("250ms", 0.25),
        ("30s", 30.0),
        ("5m", 300.0),
        ("6h", 21_600.0),
        ("7d", 604_800.0),
        ("2w", 1_209_600.0),
        ("1h30m", 5_400.0),
        ("1.5h", 5_400.0),
        (90, 90.0),
        (0.5, 0.5),
    ],
)
def test_durations_are_parsed(text: object, seconds: float) -> None:
    assert to_seconds(text) == seconds


@pytest.mark.parametrize("text", ["", "5", "h", "5 hours", "-1s", -1, True, None, "1h 30"])
def test_invalid_duration_is_rejected(text: object) -> None:
    with pytest.raises(ValueError, match="duration"):
        to_seconds(text)


@pytest.mark.parametrize("text", ["250ms", "30s", "5m", "6h", "30d", "2w"])
def test_a_formatted_duration_parses_to_the_same_value(text: str) -> None:
    assert to_seconds(format_duration(to_seconds(text))) == to_seconds(text)


def test_scalars_are_parsed_as_yaml_1_2() -> None:
    text = "a: off\nb: 1e-3\nc: 12:30\nd: 10_000\ne: '5'\nf: ~\ng: true\nh: 0.1.2\ni: -.5\n"
    document = parse_document(text, "t", Path(), {})
    assert document.root == {
        "a": "off",
        "b": 0.001,
        "c": "12:30",
        "d": 10_000,
        "e": "5",
        "f": None,
        "g": True,
        "h": "0.1.2",
        "i": -0.5,
    }


def test_environment_variables_are_expanded_before_scalars_are_read() -> None:
    text = "a: ${N}\nb: '${N}'\nc: ${GONE:-x/y}/z\nd: ${EMPTY:-7}\n"
    document = parse_document(text, "t", Path(), {"N": "3", "EMPTY": ""})
    assert document.root == {"a": 3, "b": "3", "c": "x/y/z", "d": 7}


def test_features_resolve_to_a_feature_spec() -> None:
    plan = plan_of(
        features=[
            {"name": "user", "kind": "categorical", "column": "uid"},
            {"name": "tags", "kind": "multi_valued", "separator": "|", "pooling": "mean"},
            {"name": "price", "kind": "numeric", "transform": "log1p", "missing": 0},
            {"name": "bucket", "kind": "bucketised", "column": "price", "boundaries": [1, 5]},
            {"name": "both", "kind": "cross", "of": ["user", "tags"], "slot": 99},
        ]
    )
    assert plan.examples.features.features == (
        Categorical("user", "uid", 1, "default"),
        MultiValued("tags", "tags", 2, "|", "mean", "default"),
        Numeric("price", "price", "log1p", missing=0.0, normalised=True),
        Bucketised("bucket", "price", 4, (1.0, 5.0), None, "default"),
        Cross("both", ("user", "tags"), 99, "sqrtn", "default"),
    )


def test_feature_section_keys_are_derived_from_the_feature_class(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(KINDS, "ratio", Ratio)  # type: ignore[arg-type]
    section = make_feature_section(Ratio)
    assert [*section.model_fields] == ["name", "kind", "column", "in_requests", "by"]
    given = {"name": "clicks", "kind": "ratio", "by": "views"}
    assert section.model_validate(given).to_feature() == Ratio("clicks", "clicks", "views")


def test_range_in_a_feature_name_expands_to_many_features() -> None:
    plan = plan_of(
        features=[
            {"name": "C{1..3}", "kind": "categorical"},
            {"name": "n{1..2}", "kind": "numeric", "column": "I{1..2}"},
        ]
    )
    names = [feature.name for feature in plan.examples.features.features]
    assert names == ["C1", "C2", "C3", "n1", "n2"]
    assert plan.examples.features.columns == ("C1", "C2", "C3", "I1", "I2")


def test_defaults_depend_on_the_model() -> None:
    logistic = plan_of().shards[0].tables[0]
    assert (logistic.width, logistic.initializer.kind) == (1, "zeros")
    assert logistic.optimizer == Kalman(fields=2)
    fm = plan_of(model={"kind": "fm", "dim": 8}).shards[0].tables[0]
    assert (fm.width, fm.initializer.kind, fm.initializer.leading_zeros) == (9, "normal", 1)
    assert fm.optimizer == Kalman(fields=2)
    unsaid = {"batch_size": None}
    assert plan_of(train=unsaid).train.batch_size == 1_024
    deep = plan_of(model={"kind": "deepfm", "dim": 8}, train=unsaid)
    assert deep.shards[0].tables[0].optimizer == Kalman(fields=2)
    assert (deep.train.grain, deep.train.batch_size) == ("example", 64)
    cross = plan_of(model={"kind": "dcn", "dim": 8}, train=unsaid)
    assert isinstance(cross.shards[0].tables[0].optimizer, AdaGrad)
    assert (cross.train.grain, cross.train.batch_size) == ("batch", 64)


def test_tables_slots_and_admission_are_resolved() -> None:
    plan = plan_of(
        model={"kind": "deepfm", "dim": 4, "hidden": [8]},
        features=[
            {"name": "u", "kind": "categorical", "ttl": "30d", "admission": {"after": 2}},
            {"name": "i", "kind": "categorical", "table": "items", "learning_rate": 0.5},
        ],
        tables={
            "items": {
                "optimizer": {"kind": "rowwise_adagrad", "learning_rate": 0.01},
                "capacity_rows": 10,
                "on_full": "evict",
            }
        },
        train={"shards": 3},
    )
    default, items = plan.shards[0].tables
    assert default.slots[0].ttl_s == 30 * 86_400
    assert default.slots[0].admission == AdmitAfter(2)
    assert isinstance(items.optimizer, RowwiseAdaGrad)
    assert items.capacity_rows == 4  # of ten, over three shards
    assert items.slots[0].learning_rate == 0.5
    assert items.slots[0].admission == AdmitAll()


def test_features_that_share_a_slot_share_its_policy() -> None:
    plan = plan_of(
        features=[
            {"name": "a", "kind": "categorical", "slot": 5, "ttl": "1d"},
            {"name": "b", "kind": "categorical", "slot": 5},
        ]
    )
    (policy,) = plan.shards[0].tables[0].slots
    assert (policy.slot, policy.ttl_s) == (5, 86_400)


def test_dense_variables_use_the_models_initial_standard_deviation() -> None:
    plan = plan_of(model={"kind": "deepfm", "dim": 4, "hidden": [8]}, train={"shards": 4})
    shapes = plan.make_model().dense_shapes()
    owners = even_shard_map(4)
    found = {v.name: (shard.shard, v) for shard in plan.shards for v in shard.dense}
    assert found.keys() == {*shapes, GAINS}
    for name, (shard, variable) in found.items():
        assert shard == dense_owner_shard(name, owners)
        if name == GAINS:
            continue
        wanted = shapes[name].init_scale
        assert (variable.init_scale is None) == (wanted is None)
        if variable.init_scale is not None and wanted is not None:
            assert math.isclose(variable.init_scale / math.sqrt(3), wanted)


def test_known_formats_have_a_default_label_and_event_time() -> None:
    synthetic = plan_of().examples
    assert synthetic.label.columns == ("click",)
    assert synthetic.event_time == EventTimeSpec("event_ts_us", "us")
    csv = plan_of(source={"format": "csv", "path": "x"}, label={"column": "y"})
    assert isinstance(csv.examples.event_time, OffsetClock)
    assert csv.train.max_jump_s is None


def test_the_time_unit_is_inferred_unless_the_job_sets_it() -> None:
    assert plan_of(event_time={"column": "t"}).examples.event_time == EventTimeSpec("t", "auto")
    nanoseconds = plan_of(event_time={"column": "t", "unit": "ns"}).examples.event_time
    assert nanoseconds == EventTimeSpec("t", "ns")


def test_a_job_can_define_its_missing_values() -> None:
    assert plan_of().examples.features.missing.is_usual
    chosen = plan_of(missing=["NA", "-1"]).examples.features.missing
    assert chosen == MissingStrings(("NA", "-1"), (), rounds_fractions=True)


def test_formats_without_a_list_type_require_a_separator() -> None:
    tags = {"name": "tags", "kind": "multi_valued"}
    source = {"format": "csv", "path": "x"}
    with pytest.raises(JobFileError, match=r"tags has no separator.* set one, such as separator"):
        plan_of(source=source, label={"column": "y"}, features=[tags])
    plan_of(source=source, label={"column": "y"}, features=[{**tags, "separator": "|"}])


def test_record_order_can_replace_event_time() -> None:
    plan = plan_of(event_time={"records_per_s": 500})
    assert plan.examples.event_time == OffsetClock(step_us=2_000)


def test_replicas_listen_on_consecutive_ports() -> None:
    plan = plan_of(
        serve={
            "replicas": 3,
            "listen": "0.0.0.0:9000",
            "metrics": "127.0.0.1:9100",
            "anonymous": True,
        }
    )
    assert [server.port for server in plan.serve.replica_configs] == [9000, 9001, 9002]
    assert [server.metrics_port for server in plan.serve.replica_configs] == [9100, 9101, 9102]
    free = plan_of(serve={"replicas": 2, "listen": "127.0.0.1:0"})
    assert [server.port for server in free.serve.replica_configs] == [0, 0]


def test_model_name_contains_the_job_name_and_a_fingerprint() -> None:
    def name(**changes: Any) -> str:
        return plan_of(**changes).shards[0].model

    assert name().startswith("small@")
    assert name() == name(train={"batch_size": 7})
    others = [
        name(model={"kind": "fm"}),
        name(train={"seed": 2}),
        name(tables={"default": {"optimizer": {"kind": "sgd"}}}),
        name(features=[{"name": "user", "kind": "categorical"}]),
    ]
    assert len({name(), *others}) == 5


def test_relative_paths_start_from_the_job_file(tmp_path: Path) -> None:
    (tmp_path / "data.csv").write_text("u,y\n1,0\n2,1\n", encoding="utf-8")
    file = tmp_path / "job.yaml"
    file.write_text(
        job_text(
            source={"format": "csv", "path": "data.csv"},
            label={"column": "y"},
            features=[{"name": "u", "kind": "categorical"}],
            train={"quarantine": "bad.jsonl"},
        ),
        encoding="utf-8",
    )
    plan = resolve_plan(load_job(file))
    assert [display_name(name) for name in plan.source.partitions()] == ["data.csv"]
    assert plan.train.quarantine == tmp_path / "bad.jsonl"


def test_a_store_path_that_is_not_utf_8_is_rejected() -> None:
    """Such a path comes from a folder whose name is encoded in Latin-1."""
    with pytest.raises(SpecError, match="not valid UTF-8; rename the file or folder"):
        resolve_job_config(parse_job(job_text()), store="/models/caf\udce9")


@pytest.mark.parametrize("file", sorted(EXAMPLES.glob("*.yaml")), ids=lambda file: file.stem)
def test_example_job_files_resolve(file: Path) -> None:
    plan = resolve_job_config(load_job(file))
    assert plan.train.batch_size >= 1
    widths = {table.name: table.width for table in plan.shards[0].tables}
    assert plan.make_model().row_width == widths["default"]
