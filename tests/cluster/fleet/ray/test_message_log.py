"""A job's messages go to standard error with their time, as text or as JSON."""

from __future__ import annotations

import json
import re

from trilith.base.units import WarningLevel, WarningMessage
from trilith.cluster.fleet.ray.message_log import log_message


def test_a_line_has_the_time_and_the_job(capsys, monkeypatch) -> None:
    monkeypatch.delenv("TRILITH_LOG", raising=False)
    log_message("shop", "shard 0 has a new leader")
    assert re.fullmatch(
        r"\d{4}-\S+\+00:00 shop: shard 0 has a new leader\n", capsys.readouterr().err
    )


def test_a_json_line_has_the_level(capsys, monkeypatch) -> None:
    monkeypatch.setenv("TRILITH_LOG", "json")
    log_message("shop", WarningMessage("the store is slow", WarningLevel.JOB))
    line = json.loads(capsys.readouterr().err)
    assert (line["job"], line["level"]) == ("shop", "warning")
