"""An action within join.late_window is counted once, and changes no label."""

from contextlib import closing
from dataclasses import replace

import pytest

from tests.ingest.joiner.test_dictionary_model import Durable
from tests.ingest.joiner.test_reports import CLICK, candidates, output_rows, record, report
from trilith.ingest.errors import JoinSpecError
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec

SPEC = JoinSpec(CLICK, remember_us=50, tallied=frozenset({"user", "item"}), late_us=1_000)


def click(item, at_us):
    return record("a", at_us, item=item, action="click")


@pytest.mark.parametrize("restarts", [False, True])
def test_late_click_counts_once_for_its_user(tmp_path, restarts):
    shown = [record("a", item=item, user="ada") for item in range(3)]
    with closing(Durable(tmp_path, SPEC)) as durable:

        def step(rows, watermark_us):
            if restarts:
                durable.restart(SPEC)
            return output_rows(durable.step(rows, watermark_us), "tally", "user", "item", "click")

        step([*shown, click(0, 6)], 10)
        assert step([], 120) == [("not", "ada", item, item == 0) for item in range(3)]
        assert step(shown, 900) == []
        assert step([click(0, 1_105), click(1, 1_105)], 1_000) == [("acted", "ada", 1, 1)]
        assert step([click(1, 1_105), click(2, 1_106)], 1_200) == []
        assert step([click(2, 1_100)], 1_300) == []
        assert durable.joiner.waiting == 0


def test_candidates_do_not_wait_for_the_late_window(tmp_path):
    with closing(Durable(tmp_path, SPEC)) as durable:
        durable.step(candidates("a"), 120)
        assert durable.joiner.counts.reports_missing == 1
        durable.restart(replace(SPEC, labels=(LabelSpec("click", "click", 500),)))
        assert durable.step([report("a", [0], 130)], 130).examples is None


@pytest.mark.parametrize("change", [{"tallied": None}, {"policy": "fake_negatives"}])
def test_late_window_without_an_effect_is_rejected(change):
    with pytest.raises(JoinSpecError, match="late_window needs"):
        replace(SPEC, **change)
