"""An edit that the comparison misses needs consent, and no losses are reported for it."""

import json
import pickle
import sys
import warnings
from dataclasses import replace

import pytest
from typer.testing import CliRunner

import trilith
from tests.job.changes.test_reread import RAW, TIMED, converting, timed
from tests.job.changes.versions import HELD_OUT, LOG, Version, store_contents
from trilith import IncompatibleModelError
from trilith.cli.app import app
from trilith.job.recipe import provenance, resolve
from trilith.ps.store.names import RECENT_EXAMPLES

pytestmark = pytest.mark.system

UNMEASURED = "cannot be measured"
TIMED_LOG = timed(LOG).append_column("copy", timed(LOG)["time"])
TIMED_LOG = TIMED_LOG.append_column("later", [TIMED_LOG["time"].to_numpy() + 86_400])
FEATURES = [{"name": "item", "kind": "categorical"}, {"name": "price", "kind": "numeric"}]
COUNTED = replace(
    RAW,
    keys={
        **TIMED,
        "features": FEATURES,
        "statistics": {"of": ["item"]},
        "pairs": {"boundaries": {"price": [0]}},
    },
)


def run(*arguments):
    result = CliRunner().invoke(app, [*map(str, arguments)], catch_exceptions=False)
    return result.exit_code, " ".join(result.output.split())


def train(job):
    with warnings.catch_warnings(action="ignore"):
        trilith.Job(job).train()
    return job


def edit(trained, folder, **keys):
    return replace(COUNTED, keys=COUNTED.keys | keys).write(folder, after=trained, log=TIMED_LOG)


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    return train(COUNTED.write(tmp_path_factory.mktemp("trained") / "job", log=TIMED_LOG))


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        {"label": {"column": "click", "positive_if": "== 0"}},
        {"pairs": {"boundaries": {"price": [-1, 0]}}},
        {"event_time": {"column": "later", "unit": "s"}},
        {"missing": ["3"]},
        {"features": [FEATURES[0], FEATURES[1] | {"in_requests": 0}]},
    ],
    ids=lambda keys: next(iter(keys)),
)
def test_an_unmeasured_edit_needs_consent_once(trained, tmp_path, keys) -> None:
    job = edit(trained, tmp_path / "edited", **keys)
    contents = store_contents(job)

    # A reset gives no consent to another edit.
    for command in (["job", "validate"], ["train"], ["train", "--reset", "base_rate"]):
        code, output = run(*command, job)
        assert (code, UNMEASURED in output, "after the change" in output) == (2, True, False)
    with pytest.raises(IncompatibleModelError, match=UNMEASURED):
        trilith.load(job)
    assert store_contents(job) == contents

    code, output = run("train", job, "--accept-change")
    assert (code, UNMEASURED in output, "after the change" in output) == (0, True, False)
    trilith.load(job)


@pytest.mark.parametrize(
    "keys",
    [
        {"event_time": {"column": "copy", "unit": "s"}},
        {"missing": ["absent"]},
    ],
    ids=lambda keys: next(iter(keys)),
)
def test_an_edit_that_keeps_all_values_needs_consent_only_without_the_records(
    trained, tmp_path, keys
) -> None:
    job = edit(trained, tmp_path / "edited", **keys)
    trilith.load(job)

    job.with_name("log.parquet").unlink()
    with pytest.raises(IncompatibleModelError, match=UNMEASURED):
        trilith.load(job)


def test_training_settings_and_new_features_need_neither_records_nor_examples(trained, tmp_path):
    job = edit(
        trained,
        tmp_path / "edited",
        label={"column": "click", "loss": "logistic"},
        features=[
            FEATURES[0] | {"ttl": "9d"},
            FEATURES[1],
            {"name": "user", "kind": "categorical"},
        ],
        negatives={"keep": 0.5},
        weight={"column": "constant"},
        train={"batch_size": 7},
    )
    (job.with_name("store") / RECENT_EXAMPLES).unlink()
    assert run("job", "validate", job, "--no-data")[0] == 0


def test_a_saved_model_gets_consent_through_its_job(tmp_path) -> None:
    trilith.Model(label="click", features=["item", "user"]).fit(LOG).save(tmp_path / "model")
    job = tmp_path / "model" / "job.yaml"
    job.write_text(job.read_text().replace("column: click", "column: like"))
    with pytest.raises(IncompatibleModelError, match=UNMEASURED):
        trilith.load(job)

    with pytest.warns(trilith.DataWarning):
        trilith.Job(job).train(HELD_OUT[:10], accept_change=True)
    trilith.load(job)


def test_a_recommender_needs_consent_to_swap_its_user_and_item(tmp_path) -> None:
    def write(name, after=None, **roles):
        job = Version({"kind": "recommender", **roles}, ("item", "user")).write(
            tmp_path / name, after=after
        )
        keys = json.loads(job.read_text())
        del keys["labels"]
        keys["event_time"] = {"records_per_s": 1}
        job.write_text(json.dumps(keys))
        return job

    job = train(write("trained", user="user", item="item"))
    trilith.load(write("repeats", job, user="user", item="item", repeats=True))
    with pytest.raises(IncompatibleModelError):
        trilith.load(write("swapped", job, user="item", item="user"))


def with_array(sign):
    version = converting("price * SIGN")
    return replace(version, code=f"import numpy\nSIGN = numpy.array([{sign}])\n{version.code}")


@pytest.mark.parametrize("is_recorded", [True, False], ids=["this release", "earlier release"])
def test_an_edited_array_is_measured(tmp_path, monkeypatch, is_recorded) -> None:
    with monkeypatch.context() as patch:
        if not is_recorded:
            encode = provenance.Provenance.encode
            earlier = {
                "scheme": sys.implementation.cache_tag,
                "digests": {},
                "container_digests": {},
            }
            patch.setattr(
                provenance.Provenance, "encode", lambda self: encode(replace(self, **earlier))
            )
        job = train(with_array(1).write(tmp_path / "trained"))

    with pytest.raises(IncompatibleModelError, match="convert was edited"):
        trilith.load(with_array(-1).write(tmp_path / "edited", after=job))

    same = with_array(1).write(tmp_path / "same", after=job)
    assert "change" not in run("job", "validate", same, "--no-data")[1].replace(str(tmp_path), "")
    same.with_name("log.parquet").unlink()
    trilith.load(same)


def test_a_checkpoint_without_keys_is_compared_with_those_of_its_store(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(provenance.Provenance, "encode", lambda _: b"")
        patch.setattr(resolve, "decide_trained_keep", lambda _: None)
        job = train(RAW.write(tmp_path / "trained"))

    trilith.load(RAW.write(tmp_path / "same", after=job))
    for name, keys in {"missing": ["3"], "negatives": {"keep": 0.5}}.items():
        with pytest.raises(IncompatibleModelError, match=f"{UNMEASURED}: the key `{name}"):
            trilith.load(replace(RAW, keys={name: keys}).write(tmp_path / name, after=job))


def test_a_pickle_rejects_an_edited_function(tmp_path) -> None:
    pickled = pickle.dumps(trilith.load(train(with_array(1).write(tmp_path / "job-one"))))
    with_array(1).write(tmp_path / "job-two")
    pickle.loads(pickled.replace(b"job-one", b"job-two"))  # noqa: S301

    with_array(-1).write(tmp_path / "job-six")
    with pytest.raises(ValueError, match="convert has changed since the model was pickled"):
        pickle.loads(pickled.replace(b"job-one", b"job-six"))  # noqa: S301
