"""The Models that a release saved or pickled open, train further, and can be saved again. Warnings are errors."""

import json
import pickle
import sys

import pytest

import trilith
from tests.released.archives import assert_matches, assert_resumed, extract_release, unpickled
from tests.released.commands import run_train, verify
from tests.released.models import MODELS, TRAINED, model_results

pytestmark = pytest.mark.system


@pytest.fixture
def archive(tmp_path, monkeypatch):
    """Yield the recorded results and the records. Each test must find the computed feature's module itself."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    expected = extract_release("cf08d55", tmp_path)["models"]
    yield expected, json.loads((tmp_path / "records.json").read_text())
    sys.modules.pop("released_features", None)


@pytest.mark.parametrize("name", MODELS)
def test_released_model_folder_loads_resumes_and_is_saved_again(name, archive, tmp_path):
    expected, records = archive
    folder = tmp_path / "models" / name
    verify(folder / "store")
    model = trilith.load(folder)
    assert_matches(model_results(model, records), expected[name]["saved"], name)

    resumed = model_results(model.partial_fit(records[TRAINED:], shuffle=False), records)
    assert_resumed(resumed, expected[name])
    model.save(folder)
    verify(folder / "store")
    assert_matches(model_results(trilith.load(folder), records), resumed, name)


@pytest.mark.parametrize("name", MODELS)
def test_released_pickle_loads_completely_and_resumes(name, archive, tmp_path):
    expected, records = archive
    if name == "computed":  # A pickle holds no code.
        sys.path.append(str(tmp_path / "models" / name))
    model = unpickled(tmp_path, name)
    assert_matches(model_results(model, records), expected[name]["saved"], name)
    # The digest also covers state that predictions do not use, such as the optimizer's.
    model.save(tmp_path / "copy")
    assert run_train(tmp_path / "copy", "job", "--digest")["digest"] == expected[name]["digest"]

    resumed = model_results(model.partial_fit(records[TRAINED:], shuffle=False), records)
    assert_resumed(resumed, expected[name])
    again = pickle.loads(pickle.dumps(model))  # noqa: S301
    assert_matches(model_results(again, records), resumed, name)


@pytest.mark.parametrize("name", MODELS)
def test_the_job_of_a_released_folder_restores_the_whole_model(name, archive, tmp_path):
    expected, _ = archive
    report = run_train(tmp_path / "models" / name, "job", "--digest")
    assert (report["examples_before"], report["digest"]) == (TRAINED, expected[name]["digest"])


def test_the_store_of_a_moved_folder_finds_its_module_and_ids(archive, tmp_path):
    expected, records = archive
    model = trilith.load(tmp_path / "models" / "computed" / "store")
    assert_matches(model_results(model, records), expected["computed"]["saved"], "computed")


def test_a_model_that_was_pickled_before_training_can_be_trained(archive, tmp_path):
    _, records = archive
    assert unpickled(tmp_path, "untrained").fit(records).metrics["examples"] == len(records)
