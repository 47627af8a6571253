"""A change of a trained job is compared on recent records, and needs consent if it does harm."""

from __future__ import annotations

import importlib
import json
import pickle
import re
import sys
from dataclasses import replace

import numpy as np
import pytest
from typer.testing import CliRunner

import trilith
from tests.e2e.shop import open_job_store
from tests.job.changes.versions import (
    CODE,
    HELD_OUT,
    LOG,
    MODULE,
    Version,
    add_layer,
    log_losses,
    negate_logits,
    predict,
    store_contents,
)
from trilith import DataWarning, IncompatibleModelError
from trilith.cli.app import app
from trilith.job.changes import comparison
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.lifecycle.change_snapshots import expire_change_snapshots
from trilith.ps.store.lifecycle.snapshots import create_snapshot
from trilith.ps.store.names import GUARD, RECENT_EXAMPLES
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.verdict import GuardVerdict, read_verdict, write_verdict

pytest.importorskip("torch")
pytestmark = pytest.mark.system

RANKER = Version()
FM = Version({"kind": "fm", "dim": 4}, labels=("click",))
BOTH_LOSSES = r"log loss of click ([\d.]+) -> ([\d.]+)"
RANKING_LOSS = """
    def loss(self, logits, labels):
        margins = logits[labels > 0][:, None] - logits[labels == 0]
        return nn.functional.softplus(-margins).sum() / max(margins.numel(), 1)
"""


def train(version, folder, after=None, **options):
    job = version.write(folder, after=after)
    trilith.Job(job).train(**options)
    return job


def run(*arguments):
    return CliRunner().invoke(app, [*map(str, arguments)], catch_exceptions=False)


@pytest.fixture(scope="module")
def ranker(tmp_path_factory):
    return train(RANKER, tmp_path_factory.mktemp("ranker") / "job")


@pytest.fixture(scope="module")
def fm(tmp_path_factory):
    return train(FM, tmp_path_factory.mktemp("fm") / "job")


def test_edited_code_with_the_same_variables_is_rejected_with_both_losses(ranker, tmp_path) -> None:
    expected = log_losses(RANKER, predict(RANKER.write(tmp_path / "same", after=ranker)))["click"]
    job = negate_logits(RANKER).write(tmp_path / "edited", after=ranker)
    contents = store_contents(job)

    for command in (["job", "validate", job], ["train", job, "--no-report"]):
        result = run(*command)
        assert result.exit_code == 2
        assert "--accept-change" in result.output
        before, after = map(float, re.search(BOTH_LOSSES, result.output).groups())
        assert before == pytest.approx(expected, abs=0.03)
        assert after > 1
    assert store_contents(job) == contents


def test_an_accepted_change_drops_the_verdict_and_can_be_undone(fm, tmp_path) -> None:
    epoch = open_job_store(fm).manifest.at.epoch
    assert "Better than" in trilith.load(fm).metrics["verdict"]

    store = {"url": "store", "keep": {"checkpoints": 1, "history": None}}
    job = replace(FM.without("item"), keys={"store": store}).write(tmp_path / "edited", after=fm)
    result = run("train", job, "--no-report", "--plain", "--accept-change")
    assert result.exit_code == 0
    assert re.search(BOTH_LOSSES, result.output)
    assert "Better than" not in result.output + str(trilith.load(job).metrics)

    trilith.Job(job).train(HELD_OUT)
    reverted = FM.write(tmp_path / "reverted", after=job)
    assert run("train", reverted, "--no-report", "--from", epoch).exit_code == 0
    np.testing.assert_array_equal(predict(reverted), predict(fm))

    with pytest.raises(IncompatibleModelError, match="--accept-change"):
        train(FM.without("item"), tmp_path / "again", reverted)


def test_a_harmless_change_keeps_the_verdict_and_reports_both_losses(fm, tmp_path) -> None:
    job = replace(FM, features=(*FM.features, "device")).write(tmp_path / "edited", after=fm)
    changes = json.loads(run("job", "validate", job, "--json", "--no-data").stdout)["changes"]
    assert re.search(BOTH_LOSSES, " ".join(changes))

    trilith.Job(job).train()
    assert trilith.load(job).metrics["verdict"] == trilith.load(fm).metrics["verdict"]


def test_approximate_changes_turns_a_rejection_into_a_warning(ranker, tmp_path) -> None:
    version = RANKER.without("item")
    with pytest.raises(IncompatibleModelError, match="raises the log loss of click"):
        train(version, tmp_path / "exact", ranker)

    version = version.edit("width =", "self.approximate_changes = True\n        width =")
    with pytest.warns(DataWarning, match=BOTH_LOSSES):
        train(version, tmp_path / "approximate", ranker)


def test_another_label_column_needs_consent_and_gets_a_new_guard_baseline(fm, tmp_path) -> None:
    job = replace(FM, labels=("like",)).write(tmp_path / "edited", after=fm)
    baseline = job.with_name("store") / GUARD
    baseline.write_bytes(b"the rate of clicks")
    store = open_location(str(baseline.parent))
    write_verdict(store, GuardVerdict())

    for use in (lambda: trilith.load(job), trilith.Job(job).train):
        with pytest.raises(IncompatibleModelError, match="label like has another `column`"):
            use()
    with pytest.warns(DataWarning) as caught:
        trilith.Job(job).train(accept_change=True)
    assert not any("log loss" in str(warning.message) for warning in caught)
    assert not baseline.exists()
    assert read_verdict(store) is None


def test_a_rename_gives_no_consent_to_another_edit(ranker, tmp_path) -> None:
    version = negate_logits(RANKER).edit("self.hidden", "self.bottom")
    with pytest.raises(IncompatibleModelError, match=BOTH_LOSSES):
        train(version, tmp_path / "edited", ranker)


def test_code_that_is_reloaded_in_one_process_is_checked(ranker, tmp_path, monkeypatch) -> None:
    job = RANKER.write(tmp_path / "job", after=ranker)
    trilith.load(job)

    job.with_name(f"{MODULE}.py").write_text(negate_logits(RANKER).code)
    monkeypatch.syspath_prepend(job.parent)
    importlib.reload(sys.modules[MODULE])
    with pytest.raises(IncompatibleModelError, match=BOTH_LOSSES):
        trilith.load(job)


def test_a_challenger_that_resumes_a_model_reports_a_higher_loss(fm, tmp_path) -> None:
    start = {"store": str(fm.with_name("store")), "resume": True}
    with pytest.warns(DataWarning, match=BOTH_LOSSES):
        train(replace(FM.without("item"), keys={"init_from": start}), tmp_path / "challenger")


def test_an_added_number_that_a_module_sums_needs_consent(tmp_path) -> None:
    version = RANKER.edit("return self.top", "return x.numbers.sum(1, keepdim=True) + self.top")
    job = train(version.without("price"), tmp_path / "trained")
    with pytest.raises(
        IncompatibleModelError, match="uses the added feature price without new weights"
    ):
        train(version, tmp_path / "edited", job)


def test_a_reset_runs_with_both_losses(fm, tmp_path) -> None:
    job = FM.write(tmp_path / "reset", after=fm)
    result = run("train", job, "--no-report", "--quiet", "--reset", "item")
    assert result.exit_code == 0
    before, after = map(float, re.search(BOTH_LOSSES, result.output).groups())
    assert after > 1.1 * before


def test_only_training_creates_a_new_layer(ranker, tmp_path) -> None:
    epoch = open_job_store(RANKER.write(tmp_path / "same", after=ranker)).manifest.at.epoch
    job = add_layer(RANKER).write(tmp_path / "edited", after=ranker)
    with pytest.raises(IncompatibleModelError, match=rf"(?s)module\.top\.0.*{MODULE}:Ranker"):
        trilith.load(job)

    with pytest.warns(DataWarning, match=BOTH_LOSSES):
        trilith.Job(job).train()
    with pytest.raises(IncompatibleModelError, match=f"Checkpoint {epoch} matches"):
        trilith.load(RANKER.write(tmp_path / "previous", after=job))


def test_a_reader_gets_no_random_layers_of_another_built_in_model(fm, tmp_path) -> None:
    job = replace(FM, model={"kind": "deepfm", "dim": 4}).write(tmp_path / "edited", after=fm)
    with pytest.raises(IncompatibleModelError, match="no trained weights for mlp"):
        trilith.load(job)


def test_an_older_checkpoint_needs_the_features_that_recent_records_lack(fm, tmp_path) -> None:
    job = FM.without("item").write(tmp_path / "edited", after=fm)
    with pytest.warns(DataWarning, match=BOTH_LOSSES):
        trilith.Job(job).train(HELD_OUT, accept_change=True)

    with pytest.raises(IncompatibleModelError, match="the checkpoint uses item"):
        trilith.load(job, checkpoint=open_job_store(fm).manifest.at.epoch)


def test_a_restored_feature_is_measured_with_its_values(fm, tmp_path) -> None:
    job = FM.without("item").write(tmp_path / "edited", after=fm)
    with pytest.warns(DataWarning, match=BOTH_LOSSES):
        trilith.Job(job).train(accept_change=True)

    result = run("job", "validate", FM.write(tmp_path / "restored", after=job), "--no-data")
    before, after = map(float, re.search(BOTH_LOSSES, result.output).groups())
    assert after < 0.9 * before


def test_comments_and_training_settings_are_no_change(ranker, tmp_path, monkeypatch) -> None:
    monkeypatch.delattr(comparison, "compare_models")
    version = RANKER.edit("(self, x):\n", '(self, x):  # a comment\n        """A docstring."""\n')
    version = replace(version, features=version.features[::-1], keys={"train": {"batch_size": 7}})
    job = train(version, tmp_path / "edited", ranker)
    assert not [*job.parent.glob("store/**/*before-change*")]


@pytest.mark.parametrize("contents", [None, b"damaged"])
def test_without_records_only_an_equivalent_module_runs(ranker, tmp_path, contents) -> None:
    renamed = RANKER.edit("self.hidden", "self.bottom").write(tmp_path / "renamed", after=ranker)
    sample = renamed.with_name("store") / RECENT_EXAMPLES
    if contents is None:
        sample.unlink()
    else:
        sample.write_bytes(contents)

    result = run("job", "validate", renamed, "--no-data")
    assert result.exit_code == 0
    assert "not checked on real records" in result.output

    with pytest.raises(IncompatibleModelError, match=r"cannot be measured.*other logits"):
        train(negate_logits(RANKER), tmp_path / "negated", renamed)
    with pytest.raises(IncompatibleModelError, match=r"cannot be measured.*no longer has item"):
        train(RANKER.without("item"), tmp_path / "removed", renamed)


def test_an_edit_in_a_branch_that_the_trace_misses_is_rejected(tmp_path) -> None:
    branch = (
        "if x.numbers.abs().sum() > 50:\n            values = values * 1\n        return self.top"
    )
    version = RANKER.edit("return self.top", branch)
    job = train(version, tmp_path / "trained")
    with pytest.raises(IncompatibleModelError, match="branches on its data"):
        train(version.edit("values * 1", "values * -1"), tmp_path / "edited", job)


def test_an_edited_dictionary_in_such_a_branch_is_rejected_but_a_log_is_no_edit(tmp_path) -> None:
    branch = (
        "self.log.append(1)\n        if x.numbers.abs().sum() > 50:\n"
        "            values = values * SCALES['large']\n        return self.top"
    )
    version = RANKER.edit("return self.top", branch).edit("width =", "self.log = CALLS; width =")
    version = version.edit("class ", "SCALES = {'large': 1}\nCALLS = []\nclass ")
    job = train(version, tmp_path / "trained")

    trilith.Job(job).train()
    restarted = train(version, tmp_path / "restarted", job)
    assert not [*restarted.parent.glob("store/**/*before-change*")]

    with pytest.raises(IncompatibleModelError, match="branches on its data"):
        train(version.edit("'large': 1", "'large': -1"), tmp_path / "edited", job)


def test_a_ranking_loss_ignores_a_shift_of_all_logits(tmp_path) -> None:
    version = Version(labels=("click",), code=CODE + RANKING_LOSS)
    job = train(version, tmp_path / "trained")
    train(version.edit("return self.top", "return 5 + self.top"), tmp_path / "shifted", job)
    with pytest.raises(IncompatibleModelError, match="raises the pairwise loss of click"):
        train(negate_logits(version), tmp_path / "negated", job)


def test_a_numeric_label_is_compared_by_its_squared_error(tmp_path) -> None:
    version = replace(FM, keys={"label": {"column": "click", "loss": "squared"}})
    job = train(version, tmp_path / "trained")
    with pytest.raises(IncompatibleModelError, match="raises the squared error of click"):
        train(version.without("item"), tmp_path / "edited", job)


def test_a_saved_model_keeps_records_for_the_check(tmp_path) -> None:
    model = trilith.Model(label="click", features=["item", "user"]).fit(LOG)
    model.save(tmp_path / "first")
    trilith.load(tmp_path / "first").save(tmp_path / "second")

    result = run("job", "validate", tmp_path / "second/job.yaml", "--no-data", "--reset", "item")
    assert re.search(BOTH_LOSSES, result.output)


def test_a_pickle_rejects_code_that_computes_other_logits(ranker, tmp_path) -> None:
    pickled = pickle.dumps(trilith.load(RANKER.write(tmp_path / "job-one", after=ranker)))
    negate_logits(RANKER).write(tmp_path / "job-two")
    with pytest.raises(ValueError, match="changed since the model was pickled"):
        pickle.loads(pickled.replace(b"job-one", b"job-two"))  # noqa: S301


def test_only_the_automatic_snapshot_expires(fm, tmp_path) -> None:
    stored = open_job_store(train(FM.without("noise"), tmp_path / "edited", fm))
    catalog = CheckpointCatalog(stored.location)
    [automatic] = catalog.snapshots()
    create_snapshot(catalog, "before-change-of-plans", stored.manifest.at, now_us=0)

    for days, kept in ((6, {automatic.name}), (8, set())):
        expire_change_snapshots(catalog, now_us=automatic.created_us + days * 86_400_000_000)
        assert {snapshot.name for snapshot in catalog.snapshots()} == {
            "before-change-of-plans",
            *kept,
        }
