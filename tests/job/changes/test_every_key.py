"""Each key of a model's definition has a known effect, and no edit of one changes predictions unchecked."""

import json
import warnings
from functools import cache

import numpy as np
import pyarrow.parquet as pq
import pytest

import trilith
from tests.job.test_task_conformance import cases, jobs_without_and_with, records
from trilith.base.errors import SpecError
from trilith.job import job_schema
from trilith.job.changes import review
from trilith.job.changes.keys import Effect, KeyEdit, effect_of
from trilith.job.recipe.definition import runtime_keys
from trilith.job.schema.reference import build_reference


def section_and_key(path):
    """Return the section of a path such as features.x.ttl, and its key there."""
    section, *keys = [name for name in path.split(".") if name not in ("x", "default", "NAME")]
    return section, keys[0] if keys else "."


def is_stored(section, key):
    keys = {section: None if key == "." else {key: None}}
    return not runtime_keys(keys) or (section == "train" and key != "quarantine")


def test_every_key_of_the_definition_is_classified() -> None:
    paths = {
        f"{section.place.replace('[NAME]', '')}.{key.name}".lstrip(".")
        for section in build_reference(job_schema())
        for keys in section.keys.values()
        for key in keys
    }
    stored = {entry for entry in map(section_and_key, paths) if is_stored(*entry)}
    assert {("explode", "positive_in"), ("features", "in_requests"), ("train", "floor")} <= stored
    assert not {entry for entry in stored if effect_of(*entry) is None}


def test_an_unknown_key_needs_consent() -> None:
    assert KeyEdit("model", "", "temperature").effect is Effect.UNMEASURABLE


@pytest.fixture(scope="module")
def train(tmp_path_factory):
    @cache
    def train_job(text):
        folder = tmp_path_factory.mktemp("job")
        (folder / "rows").mkdir()
        pq.write_table(records(), folder / "rows" / "0.parquet")
        job = write_job(folder, text)
        trilith.Job(job).train()
        return folder, trilith.load(job).predict(records())

    return train_job


def write_job(folder, text):
    run_keys = {"store": {"url": "store"}, "admin": "off", "status_page": "off"}
    (job := folder / "job.yaml").write_text(json.dumps(json.loads(text) | run_keys))
    return job


def is_tried(name):
    """Return whether a case edits a stored key of a supervised job that reads the test's Parquet file."""
    path = name.split()[0]
    return is_stored(*section_and_key(path)) and not path.startswith(("candidates", "source"))


@pytest.mark.system
@pytest.mark.parametrize(
    ("name", "needs", "change"), [case for case in cases() if is_tried(case.id)]
)
def test_an_edit_keeps_the_predictions_or_is_measured_or_rejected(
    train, monkeypatch, name, needs, change
) -> None:
    before, after = jobs_without_and_with("Task", name, needs, change)
    comparisons = []
    compare = review._Reviewer._compare
    monkeypatch.setattr(
        review._Reviewer,
        "_compare",
        lambda *args: comparisons.append(compare(*args)) or comparisons[-1],
    )

    with warnings.catch_warnings(action="ignore"):
        try:
            folder, expected = train(before)
            job = write_job(folder, after)
            predictions = trilith.load(job).predict(records())
        except trilith.IncompatibleModelError, trilith.JobFileError, SpecError:
            return

    if not np.allclose(predictions, expected, atol=1e-6):
        [[losses]] = (comparison.labels for comparison in comparisons)
        assert losses.before != losses.after
