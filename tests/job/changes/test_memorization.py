"""The check of a change does not mistake memorized noise for information."""

import re
from dataclasses import replace

import numpy as np
import pytest

import trilith
from tests.job.changes.versions import Version, make_log
from trilith import IncompatibleModelError
from trilith.job.changes import label_metrics

pytestmark = pytest.mark.system


def with_noise(log, values, seed):
    noise = np.random.default_rng(seed).integers(values, size=len(log))
    return log.set_column(log.column_names.index("noise"), "noise", [noise])


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["logistic", "squared"])
@pytest.mark.parametrize("values", [5_000, 10**9])
def test_noise_can_be_removed_but_a_useful_feature_cannot(tmp_path, monkeypatch, loss, values):
    keys = {"label": {"column": "click", "loss": loss}}
    version = Version({"kind": "fm", "dim": 4}, ("item", "noise", "user", "price"), ("click",))
    version = replace(version, keys=keys)
    job = version.write(tmp_path / "trained", log=with_noise(make_log(20_000, 0), values, 1))
    trilith.Job(job).train()

    with pytest.raises(IncompatibleModelError, match="clearly raises") as rejection:
        trilith.load(version.without("price").write(tmp_path / "useful", after=job))
    edited = version.without("noise").write(tmp_path / "noise", after=job)
    trilith.load(edited)

    # The reported loss of the stored model is its loss on new records.
    held_out = with_noise(make_log(10_000, 2), values, 3)
    clicks = held_out["click"].to_numpy()
    predictions = trilith.load(version.write(tmp_path / "same", after=job)).predict(held_out)
    if loss == "squared":
        expected = np.square(predictions - clicks).mean()
    else:
        expected = -np.log(np.where(clicks, predictions, 1 - predictions)).mean()
    reported = float(re.search(r"of click ([\d.]+) ->", str(rejection.value))[1])
    assert reported == pytest.approx(expected, rel=0.05)

    monkeypatch.setattr(label_metrics, "without_memory", lambda _, *scores: scores[:2])
    with pytest.raises(IncompatibleModelError, match="clearly raises"):
        trilith.load(version.without("noise").write(tmp_path / "uncorrected", after=job))
