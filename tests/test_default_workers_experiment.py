"""experiments.default_workers measures only the examples after its start, and skips the logs that are missing."""

import os
from pathlib import Path
from unittest.mock import patch

import pytest

from experiments import streams
from trilith.worker.metrics.progress import RunProgress

# The module sets Ray's environment variables, which must not reach other tests.
with patch.dict(os.environ):
    from experiments.default_workers import USUAL_JOBS, Start, active_shares, main


def test_log_loss_leaves_out_the_examples_of_the_start():
    start = Start(Path(), examples=300, log_loss=0.6)
    assert start.quality_since(RunProgress(examples=400, log_loss=0.5)) == pytest.approx(0.2)


def test_examples_count_for_the_workers_that_were_active():
    reports = [(0, 0), (300, 1), (325, 1), (380, 4), (400, 0)]
    progress = [RunProgress(examples=count, active_workers=active) for count, active in reports]
    assert active_shares(progress, first=300) == {1: 0.25, 4: 0.75}


def test_missing_logs_are_skipped_with_a_reason(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(streams, "DATA", tmp_path)
    monkeypatch.setattr("sys.argv", ["default_workers"])
    main()
    lines = capsys.readouterr().out.splitlines()
    assert [line.partition(" is skipped: ")[0] for line in lines] == list(USUAL_JOBS)
    assert all("TRILITH_DATA" in line for line in lines)
