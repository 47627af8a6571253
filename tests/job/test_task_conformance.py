"""For every task, each job key takes effect, causes a warning, or is rejected.

Each key of the schema is set to its documented example. It must change the resolved job. If it changes the trained
model of one task, it must change that of every task. If it changes the ModelSpec, the stored definition must keep it.
If a new key fails, first give it a value or its needs in task_conformance.yaml.
"""

import json
import re
from dataclasses import fields, is_dataclass
from functools import cache, partial, reduce
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
import yaml

from tests.job.test_compatibility import merged
from trilith.base.clock import ManualClock
from trilith.engine.engine import Engine
from trilith.ingest.sources.memory import MemorySource
from trilith.job import job_schema, parse_job
from trilith.job.errors import JobFileError
from trilith.job.model_spec import ModelSpec
from trilith.job.opening.join import resolve_join_spec
from trilith.job.planner import resolve_job_config
from trilith.job.schema.reference import build_reference
from trilith.job.tasks import task_type

KEYS = yaml.safe_load(Path(__file__).with_name("task_conformance.yaml").read_text())
TASKS = {name: merged(KEYS["plain"], keys) for name, keys in KEYS["tasks"].items()}


@cache
def records():
    random, size = np.random.default_rng(0), 320
    users, items = random.integers(30, size=(2, size))
    clicks = random.random(size) < 0.2 + items / 50
    return pa.table(
        {
            "user": users,
            "item": items,
            "ts": 1_700_000_000 + 600 * (np.arange(size) // 4),
            "page": np.arange(size) // 4,
            "label": clicks.astype(int),
            "click": clicks.astype(int),
            "purchase": (clicks & (users < 12)).astype(int),
            "x": items % 4,
            "price": pa.array(items + 1.0, mask=items == 7),
            "tags": [[item % 3, 3 + item % 4, 9] for item in items],
            "action": np.where(clicks, "cart", "view"),
        }
    )


def matches(patterns, path):
    return any(re.fullmatch(rf"({pattern})([. ].*)?", path) for pattern in patterns)


def nested(path, value):
    return reduce(lambda inner, key: {key: inner}, reversed(path.split(".")), value)


def cases():
    """Yield each key with the job keys that it needs, and the change that sets it."""
    for section in build_reference(job_schema()):
        place = re.sub(r"\[NAME]|\.NAME", ".x", section.place).replace("tables.x", "tables.default")
        for kinds, keys in section.keys.items():
            for key in keys:
                path = f"{place}.{key.name}".lstrip(".")
                # A required key is tested with its section, and a feature's name stands for each of its kinds.
                is_feature = path == "features.x.name"
                if key.default is None and not is_feature:
                    continue
                for kind in (kinds if is_feature else kinds[:1]) or [""]:
                    name = f"{path} {kind}".strip()
                    if matches(KEYS["untested"], name):
                        continue
                    needs = [nested(place, {section.tag: kind})] if kind else []
                    needs += [keys for of, keys in KEYS["needs"].items() if matches([of], name)]
                    value = KEYS["values"].get(path, yaml.safe_load(key.example))
                    if is_feature:
                        yield pytest.param(name, [], reduce(merged, needs), id=name)
                    else:
                        yield pytest.param(name, needs, nested(path, value), id=name)


def job_text(keys):
    """Return a job file. In `keys`, the features and labels are mappings, so that they can be merged."""
    features = [{"name": name, **entry} for name, entry in keys["features"].items()]
    keys = keys | {"features": features}
    if "labels" in keys:
        keys = merged(keys, {"labels": [*keys["labels"].values()], "label": None})
    return json.dumps(keys)


@cache
def resolved_fields(cls):
    unresolved = {name.removeprefix(f"{cls.__name__}.") for name in KEYS["unresolved"]}
    return {field.name for field in fields(cls)} - unresolved


def contents(value):
    """Return a resolved value in a comparable form, without the parts that only hold the job file."""
    if value is None or type(value) in (str, int, bool):
        return value
    if is_dataclass(value):
        return {name: contents(getattr(value, name)) for name in resolved_fields(type(value))}
    if isinstance(value, dict):
        return {key: contents(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [contents(item) for item in value]
    if isinstance(value, partial):
        return contents([value.func, value.args, value.keywords])
    if type(value).__repr__ is object.__repr__:
        return contents(getattr(value, "__dict__", None))
    return re.sub(r" at 0x\w+", "", repr(value))


@cache
def resolve(text):
    return resolve_job_config(parse_job(text, folder=Path("/job")))


@cache
def settings(text):
    config = resolve(text)
    return contents([config, resolve_join_spec(config.task.job)])


@cache
def digest(text):
    engine = Engine(resolve(text), ManualClock())
    engine.train(
        MemorySource(records(), records().column_names),
        lambda: None,
        passes=engine.spec.train.passes,
    )
    return engine.digest()


def jobs_without_and_with(task, name, needs, change):
    before = reduce(merged, needs, TASKS[task])
    if task in ("Task", "ScoredFeed") and matches(KEYS["need deepfm"], name):
        before = merged(before, nested("model.kind", "deepfm"))
    after = merged(before, change)
    if (
        task == "NextItem" and "x" in after["features"] and "guest" not in name
    ):  # it takes no context
        attribute = nested("features.x.attribute_of", "item")
        after = merged(after, attribute)
        if "x" in before["features"] and "attribute_of" not in name:
            before = merged(before, attribute)
    return job_text(before), job_text(after)


def outcome(name, before, after):
    """Return what a key does to the resolved job."""
    try:
        config = resolve(after)
    except JobFileError as error:
        return f"rejected: {error}"
    path = name.split()[0].removesuffix(".name")
    for warning in config.warnings:
        key = re.split("[ :]", warning)[0].replace("[", ".").replace("]", "")
        key = key.replace("labels.1", "labels.x")
        if path.startswith(key) or key.startswith(path):
            return "warns"
    try:
        return "ignored" if settings(before) == settings(after) else "applied"
    except JobFileError:
        return "required"


@pytest.mark.system  # training starts a thread
@pytest.mark.parametrize(("name", "needs", "change"), [*cases()])
def test_key_takes_effect_warns_or_is_rejected(name, needs, change):
    jobs = {task: jobs_without_and_with(task, name, needs, change) for task in TASKS}
    outcomes = {
        task: outcome(name, before, after)
        for task, (before, after) in jobs.items()
        if task_type(json.loads(after)).__name__ == task
    }
    assert "ignored" not in outcomes.values(), str(outcomes)
    assert {"applied", "required"} & {*outcomes.values()}, f"no task accepts it: {outcomes}"
    applied = [task for task, result in outcomes.items() if result == "applied"]
    if not matches(KEYS["not stored"], name):
        for task in applied:
            before, after = (ModelSpec.of(resolve(text)) for text in jobs[task])
            is_stored = before.definition != after.definition
            assert is_stored or contents(before) == contents(after), 'declare it with scope="model"'
    if len(applied) > 1 and not matches(KEYS["not trained"], name):
        unchanged = [task for task in applied if len({*map(digest, jobs[task])}) == 1]
        assert unchanged in ([], applied), f"it changes some models, but not those of {unchanged}"
