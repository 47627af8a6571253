"""The job file of a job of tables alone: its spec, its errors, and `trilith job validate`.

tests/job/test_compatibility.py tries the commands that need a model.
"""

from __future__ import annotations

import json

import jsonschema
import pytest
import yaml
from typer.testing import CliRunner

from tests.tables.jobs import tables_keys, write_tables_job
from trilith.cli.app import app
from trilith.job.errors import JobFileError
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.planner import resolve_job_config
from trilith.job.schema.job_file import parse_job
from trilith.ps.optimizers import AdaGrad

USER = {"name": "user", "kind": "categorical"}
ONE_TABLE = {"default": {"dim": 8}}
SOURCE = {"format": "csv", "path": "clicks.csv"}


def resolve(keys, **options):
    return resolve_job_config(parse_job(yaml.safe_dump(keys)), **options)


def without(keys, *names):
    return {name: value for name, value in keys.items() if name not in names}


def rejected_keys(keys, **options):
    with pytest.raises(JobFileError) as raised:
        resolve(keys, **options)
    return {problem.key: problem.message for problem in raised.value.problems}


def run(*arguments):
    return CliRunner().invoke(app, [*map(str, arguments)])


def test_rows_have_exactly_dim_weights_and_the_job_has_nothing_else():
    config = resolve(tables_keys(shards=2, ttl="1h"))

    for shard in config.shards:
        assert [(table.name, table.width) for table in shard.tables] == [
            ("default", 8),
            ("items", 4),
        ]
        assert all(table.optimizer == AdaGrad() for table in shard.tables)
        assert all(table.initializer.leading_zeros == 0 for table in shard.tables)
        assert shard.dense == ()
    assert (config.train.workers, config.cluster.most_workers) == (0, 0)
    assert config.guard is None
    assert config.warnings == ()
    assert config.examples.features.missing.texts == ()


def test_stored_definition_gives_the_same_tables():
    config = resolve(tables_keys(ttl="1h", admission={"after": 2}))
    again = resolve(json.loads(config.definition.text), store="store")
    assert again.shards == config.shards


@pytest.mark.parametrize(
    ("extra", "key"),
    [
        ({"event_time": {"column": "at"}}, "event_time"),
        ({"missing": ["-"]}, "missing"),
        ({"statistics": "auto"}, "statistics"),
        ({"dense": {"clip_norm": 1}}, "dense"),
        ({"events": {"path": "events"}}, "events"),
        ({"guard": {"window": "5m"}}, "guard"),
        ({"admin": "off"}, "admin"),
        ({"train": {"batch_size": 64}}, "train.batch_size"),
        ({"train": {"workers": 2}}, "train.workers"),
        ({"cluster": {"max_workers": 2}}, "cluster.max_workers"),
        ({"serve": {"recommend": {"item": "item"}}}, "serve.recommend"),
        ({"optimizer": {"kind": "kalman"}}, "tables.default.optimizer"),
        ({"tables": {"default": {"dim": 8}, "items": {}}}, "tables.items.dim"),
        ({"tables": {"items": {"dim": 4}}}, "tables.default.dim"),
        ({"features": [USER | {"kind": "numeric"}], "tables": ONE_TABLE}, "features[user].kind"),
        ({"features": [USER | {"column": "uid"}], "tables": ONE_TABLE}, "features[user].column"),
        (
            {"features": [USER | {"learning_rate": 0.1}], "tables": ONE_TABLE},
            "features[user].learning_rate",
        ),
    ],
)
def test_key_that_needs_a_model_or_a_source_is_rejected(extra, key):
    [(found, message)] = rejected_keys(tables_keys(**extra)).items()
    assert found == key
    assert "tables alone" in message


def test_store_is_required_and_may_come_from_the_command():
    keys = without(tables_keys(), "store")
    assert "--store URL" in rejected_keys(keys)["store"]
    assert resolve(keys, store="elsewhere").store_url.endswith("elsewhere")


def test_cluster_run_takes_no_workers():
    config = resolve(tables_keys(), spread=ProcessCounts(shards=3, standbys=1))
    assert (len(config.shards), config.cluster.workers) == (3, 0)
    assert "--workers" in rejected_keys(tables_keys(), spread=ProcessCounts(workers=2))["tables"]


@pytest.mark.parametrize(
    ("keys", "forgotten"),
    [
        (tables_keys(source=SOURCE), {"model"}),
        (tables_keys(model={"kind": "dcn"}), {"source"}),
        (tables_keys(label={"column": "click"}), {"source", "model"}),
        (without(tables_keys(), "tables"), {"source", "model"}),
    ],
)
def test_job_with_a_model_is_told_which_sections_it_has_forgotten(keys, forgotten):
    problems = rejected_keys(keys)
    assert problems.keys() == forgotten
    assert all(message.startswith("is missing") for message in problems.values())


def test_schema_for_editors_requires_what_the_job_needs():
    validator = jsonschema.Draft202012Validator(json.loads(run("job", "schema").output))
    keys = without(tables_keys(), "status_page")

    assert validator.is_valid(keys)
    assert validator.is_valid(keys | {"source": SOURCE, "model": {"kind": "dcn"}})
    assert validator.is_valid(keys | {"source": SOURCE, "bandit": {"item": "item"}})
    assert not validator.is_valid(keys | {"source": SOURCE})
    assert not validator.is_valid(keys | {"model": {"kind": "dcn"}})
    assert not validator.is_valid(without(keys, "tables"))


def test_validate_shows_the_memory_of_each_table(tmp_path):
    file = write_tables_job(tmp_path, standbys=1)

    text = run("job", "validate", file)
    assert text.exit_code == 0, text.output
    assert "8 weights + 8 floats of state" in text.output
    assert not any(word in text.output for word in ("worker", "recipe", "batch", "records"))

    facts = json.loads(run("job", "validate", file, "--json").stdout)
    assert [(table["name"], table["weights"]) for table in facts["tables"]] == [
        ("default", 8),
        ("items", 4),
    ]
    assert (facts["dense"], facts["data"]) == ([], None)
