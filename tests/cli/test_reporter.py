"""Progress of a run on lines."""

from __future__ import annotations

import copy
import io
import re
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
from rich.console import Console
from rich.live import Live

from tests.cluster.run_progress import progress_at
from trilith.base.units import (
    AddressMessage,
    RoutineMessage,
    WarningLevel,
    WarningMessage,
)
from trilith.cli.reporter import LineReporter, PanelReporter, QuietReporter

if TYPE_CHECKING:
    from trilith.worker.metrics.progress import RunProgress


def test_progress_lines_continue_if_elapsed_time_decreases() -> None:
    out = io.StringIO()
    reporter = LineReporter(Console(file=out, width=200))
    for elapsed_s in (0.0, 1.0, 100.0, 104.0, 0.5, 2.0, 6.0):  # 0.5: a coordinator that took over
        reporter.show_progress(progress_at(elapsed_s))
    reported = [float(line.split()[0]) for line in out.getvalue().splitlines()]
    assert reported == [0.0, 100.0, 0.5, 6.0]


def test_state_change_prints_a_line_and_an_unchanged_pause_does_not() -> None:
    out = io.StringIO()
    reporter = LineReporter(Console(file=out, width=200))
    states = {0.0: "training", 1.0: "paused", 20.0: "paused", 21.0: "training", 22.0: "finished"}
    for elapsed_s, state in {**states, 60.0: "finished"}.items():
        reporter.show_progress(replace(progress_at(elapsed_s), state=state))
    lines = out.getvalue().splitlines()
    assert [float(line.split()[0]) for line in lines] == [0.0, 1.0, 21.0, 22.0]
    assert "  1 examples  paused  " in lines[1]
    assert "  1 examples  end of stream  " in lines[3]


def test_stall_is_shown_on_each_line_and_on_the_panel() -> None:
    out, stall = io.StringIO(), "Nothing has been learned for 30 s, though the stream has more"
    progress = replace(progress_at(0.0), stall=stall)
    reporter = LineReporter(Console(file=out, width=300))
    reporter.show_progress(progress)
    reporter.show_progress(replace(progress, elapsed_s=5.0, stall=stall.replace("30", "35")))
    reporter.show_progress(progress_at(6.0))
    warning, *lines, end = out.getvalue().splitlines()
    assert (warning, end) == (f"==> warning: {stall}", "==> resolved: stalled")
    assert ["  stalled  " in line for line in lines] == [True, True]
    assert any(stall in line for line in render_screen(80, progress=progress))


@pytest.mark.parametrize(
    ("is_terminal", "variables", "start"),
    [(True, {}, "\x1b[1;33m==> "), (True, {"NO_COLOR": "1"}, "\x1b[1m==> "), (False, {}, "==> ")],
)
def test_only_events_are_marked_and_only_terminals_get_color(is_terminal, variables, start) -> None:
    out = io.StringIO()
    console = Console(
        file=out,
        width=80,
        force_terminal=is_terminal,
        highlight=False,
        _environ={"TERM": "xterm", **variables},
    )
    reporter = LineReporter(console)
    reporter.notify(AddressMessage("serving a on b"))
    reporter.notify(RoutineMessage("resumed"))
    reporter.notify(WarningMessage("word " * 30, WarningLevel.JOB))
    address, routine, *event = out.getvalue().splitlines()
    assert (address, routine) == ("serving a on b", "resumed")
    assert event[0].startswith(f"{start}warning: word")
    assert len(event) == (3 if is_terminal else 1)
    assert out.getvalue().count("word") == 30


@pytest.mark.parametrize(
    ("message", "text", "is_highlighted"),
    [
        (WarningMessage("a", WarningLevel.JOB), "warning: a", True),
        (WarningMessage("a", WarningLevel.GUARD), "guard: a", True),
        (WarningMessage("a"), "a", False),
        ("warning: a", "warning: a", False),
    ],
)
def test_the_level_of_a_message_from_another_process_decides_its_color(
    message: str, text: str, is_highlighted: bool
) -> None:
    received = copy.deepcopy(message)  # This takes the same steps as pickling.
    out = io.StringIO()
    console = Console(file=out, force_terminal=True, _environ={"TERM": "xterm"})
    LineReporter(console).notify(received)
    assert received == text
    assert ("\x1b[1;33m" in out.getvalue()) == is_highlighted


def test_quiet_command_reports_only_problems() -> None:
    out = io.StringIO()
    reporter = QuietReporter(Console(file=out, width=200))
    reporter.show_step("compiling")
    reporter.notify(RoutineMessage("resumed at epoch 8"))
    reporter.show_progress(progress_at(1.0))
    reporter.notify("the store cannot be written")
    assert out.getvalue() == "the store cannot be written\n"


def render_screen(width: int, *said: str, progress: RunProgress) -> list[str]:
    """What a terminal shows, lines that scrolled away included."""
    out = io.StringIO()
    console = Console(
        file=out, width=width, force_terminal=True, markup=False, highlight=False, no_color=True
    )
    with Live(console=console, auto_refresh=False) as live:
        reporter = PanelReporter("clicks", live)
        reporter.show_progress(progress)
        for message in said:
            reporter.notify(message)
        live.refresh()
    return re.sub(r"\x1b\[[\d;?]*[a-zA-Z]", "", out.getvalue()).splitlines()


@pytest.mark.parametrize("width", [80, 160])
@pytest.mark.parametrize(
    ("state", "shown"),
    [("training", "training"), ("paused", "paused"), ("finished", "end of stream")],
)
def test_the_panel_shows_the_state_in_80_columns(width: int, state: str, shown: str) -> None:
    lines = render_screen(width, "operator: [dim]x[/]", progress=replace(LARGE, state=state))
    assert any(f"clicks · {shown} ─" in line for line in lines)
    assert "==> operator: [dim]x[/]" in lines
    panel = [line for line in lines if line.startswith("│")]
    assert "".join(panel).count("[") == 0
    # Ctrl-C is echoed behind the panel, and must not begin a new line.
    assert {len(line) for line in panel} == {len(panel[0])}
    assert len(panel[0]) <= 80 - len("^C")
    assert "1,234,567,890" in panel[0]


LARGE = replace(
    progress_at(86_400.0 * 40),
    examples=1_234_567_890,
    examples_per_s=1_234_567.0,
    event_ts_us=1_700_000_000_000_000,
    auc=0.75123,
    log_loss=0.41234,
    calibration=1.0123,
    window_auc=0.75,
    rows=123_456_789,
    rows_admitted=123_456_789,
    rows_expired=123_456_789,
    epoch=3_456_789,
    staleness_p50_s=0.61,
    staleness_p99_s=1.05,
    store="failing",
    saved_epoch=3_456_780,
    ranking={"gauc": 0.7, "ndcg@10": 0.7, "mrr": 0.7},
    late=12,
)
