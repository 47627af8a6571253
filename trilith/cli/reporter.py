"""Progress of a run: a live panel on a terminal, log lines elsewhere, JSON for programs."""

from __future__ import annotations

import logging
import sys
import textwrap
from contextlib import contextmanager
from dataclasses import asdict
from itertools import zip_longest
from typing import TYPE_CHECKING, Protocol

from rich.console import Console, Group
from rich.constrain import Constrain
from rich.panel import Panel
from rich.spinner import Spinner
from rich.table import Table
from rich.text import Text

from trilith.base import formatting
from trilith.base.clock import SystemClock
from trilith.base.jit.compilation import on_compile, task_progress
from trilith.base.log_format import configure_logging, format_json_line, is_json_logging
from trilith.base.units import (
    AddressMessage,
    RoutineMessage,
    WarningLevel,
    warning_level,
)
from trilith.cli.progress_line import (
    TRAINING,
    ProgressEvents,
    current_conditions,
    format_nonzero_counts,
    format_run_state,
    progress_line,
)
from trilith.cli.terminal.console import line_width, make_console
from trilith.worker.metrics.loop_figures import format_loop_metrics
from trilith.worker.metrics.progress import LABEL_METRICS

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from rich.console import RenderableType
    from rich.live import Live

    from trilith.base.clock import Clock
    from trilith.worker.metrics.progress import RunProgress

_LINE_EVERY_S = 5.0
# The width of a small terminal, minus room for the echoed ^C, which would otherwise wrap and move the panel.
_PANEL_COLUMNS = 80 - len("^C")
_BAR_COLUMNS = 16
_EVENT_MARKER = "==> "
# The JSON fields that are left out if the job has no labels.
_LABEL_FIELDS = (*LABEL_METRICS, "ranking")
_STYLES = {TRAINING: "green", "finished": "green", "failed": "red"}


class Reporter(Protocol):
    """Prints a run's progress. notify() and show_step() are thread-safe; call show_progress() from the run's thread."""

    def notify(self, message: str) -> None:
        """Print a message that stays on the screen. It is an event, unless it is routine or an address."""
        ...

    def show_step(self, message: str) -> None:
        """Show the current preparation step, such as compiling."""
        ...

    def show_progress(self, progress: RunProgress) -> None:
        """Print the state of the run."""
        ...


@contextmanager
def open_reporter(name: str, *, plain: bool, quiet: bool) -> Iterator[Reporter]:
    """Yield a reporter on standard error: a live panel on a terminal, and log lines otherwise.

    TRILITH_LOG=json selects JSON lines. `plain` forces log lines. `quiet` hides progress and routine
    messages. The reporter also shows when kernels are compiled.
    """
    clock = SystemClock()
    due_s = 0.0

    def report_compiling(kernel: str) -> None:
        """Show every kernel in a panel, but print at most one line per _LINE_EVERY_S elsewhere."""
        nonlocal due_s
        if isinstance(reporter, PanelReporter) or clock.monotonic_s() >= due_s:
            due_s = clock.monotonic_s() + _LINE_EVERY_S
            reporter.show_step(f"{_task_bar()}compiling kernel {kernel} (first run only)")

    with _choose_reporter(name, plain=plain, quiet=quiet) as reporter, on_compile(report_compiling):
        yield reporter


def _task_bar() -> str:
    """Return a progress bar for the warm-up's tasks, or an empty string outside a warm-up."""
    if (progress := task_progress()) is None:
        return ""
    done, total = progress
    filled = "█" * (_BAR_COLUMNS * done // total)
    return f"{filled.ljust(_BAR_COLUMNS, '░')} {done}/{total}  "


@contextmanager
def _choose_reporter(name: str, *, plain: bool, quiet: bool) -> Iterator[Reporter]:
    screen = make_console(stderr=True)
    if is_json_logging() and not quiet:
        configure_logging()
        yield JsonReporter(SystemClock())
        return

    if plain or quiet or not (screen.is_terminal and sys.stdout.isatty()):
        configure_logging()
        yield QuietReporter(screen) if quiet else LineReporter(screen)
        return
    from rich.live import Live
    from rich.logging import RichHandler

    handler = RichHandler(console=screen, show_path=False)
    logging.basicConfig(level=logging.WARNING, format="%(message)s", handlers=[handler])
    with Live(console=screen, refresh_per_second=8, transient=True) as live:
        yield PanelReporter(name, live)


def _print_message(console: Console, message: str) -> None:
    """Print a message. An event gets a marker, so that it stands out from progress even without color."""
    if isinstance(message, RoutineMessage | AddressMessage):
        console.print(message, soft_wrap=True)
        return

    lines = message.splitlines()
    # A log's lines are not wrapped, so that grep finds whole sentences.
    if console.is_terminal:
        width = max(line_width(console) - len(_EVENT_MARKER), 1)
        wrapper = textwrap.TextWrapper(width, break_long_words=False, break_on_hyphens=False)
        lines = [part for line in lines for part in wrapper.wrap(line)]
    text = _EVENT_MARKER + ("\n" + " " * len(_EVENT_MARKER)).join(lines)
    needs_attention = warning_level(message) in (WarningLevel.JOB, WarningLevel.GUARD)
    style = "bold yellow" if needs_attention else "bold"
    console.print(Text(text, style), soft_wrap=True)


def _format_step(message: str, width: int) -> str:
    """Return the message with a trailing ellipsis, in at most `width` characters."""
    # Without Unicode, the ellipsis becomes three dots.
    shortened = formatting.shorten(message, width - len(" ..."))
    # A message that was cut already ends with three dots, and needs no second ellipsis.
    return f"{shortened} …".replace("... …", "...")


class QuietReporter:
    """Prints important messages only, without progress."""

    def __init__(self, console: Console) -> None:
        self._console = console

    def notify(self, message: str) -> None:
        if not isinstance(message, RoutineMessage):
            self._console.print(message, soft_wrap=True)

    def show_step(self, message: str) -> None:
        """Do nothing."""

    def show_progress(self, progress: RunProgress) -> None:
        """Do nothing."""


class LineReporter:
    """Prints a progress line every few seconds during training, and on every state change."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._next_report_s = 0.0
        self._state = TRAINING
        self._events = ProgressEvents()

    def notify(self, message: str) -> None:
        _print_message(self._console, message)

    def show_step(self, message: str) -> None:
        self._console.print(_format_step(message, line_width(self._console)), soft_wrap=True)

    def show_progress(self, progress: RunProgress) -> None:
        """Print new warnings, and a progress line if the state changed, a line is due, or the timer restarted."""
        line = progress_line(progress, line_width(self._console))
        for event in self._events.update(progress, line):
            self.notify(event)

        previous_state = self._state
        # While the job catches up on its history, changes in the text of that progress do not count as new states.
        self._state = TRAINING if progress.history is not None else format_run_state(progress)
        last_report_s = self._next_report_s - _LINE_EVERY_S
        has_timer_restarted = progress.elapsed_s < last_report_s
        is_due = has_timer_restarted or progress.elapsed_s >= self._next_report_s
        if self._state != previous_state or (is_due and progress.state == TRAINING):
            self._next_report_s = progress.elapsed_s + _LINE_EVERY_S
            self._console.print(line, soft_wrap=True)


class PanelReporter:
    """Shows progress in a panel that updates in place, with messages above it."""

    def __init__(self, name: str, live: Live) -> None:
        self._name = name
        self._live = live

    def notify(self, message: str) -> None:
        _print_message(self._live.console, message)

    def show_step(self, message: str) -> None:
        width = line_width(self._live.console) - len("- ")  # the spinner and its space
        self._live.update(Spinner("line", Text(_format_step(message, width))))

    def show_progress(self, progress: RunProgress) -> None:
        self._live.update(progress_panel(self._name, progress))


class JsonReporter:
    """Prints JSON lines, with progress every few seconds and on every state change."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._due_s = 0.0
        self._state = ""

    def notify(self, message: str) -> None:
        self._write(str(message))

    def show_step(self, message: str) -> None:
        self._write(message)

    def show_progress(self, progress: RunProgress) -> None:
        now_s = self._clock.monotonic_s()
        if now_s < self._due_s and progress.state == self._state:
            return
        self._due_s = now_s + _LINE_EVERY_S
        self._state = progress.state

        # Flatten the nested metrics, and leave out those that this job does not have.
        fields = asdict(progress)
        del fields["retrieval"], fields["has_labels"], fields["loop"], fields["loop_problem"]
        if progress.steps is None:
            del fields["steps"]
        if progress.loop:
            problem = None if progress.loop_problem is None else str(progress.loop_problem)
            fields = {**progress.loop, "loop_problem": problem, **fields}
        if not progress.has_labels:
            fields = {name: value for name, value in fields.items() if name not in _LABEL_FIELDS}
        if progress.retrieval is not None:
            fields |= progress.retrieval.to_dict()
        self._write("progress", **fields)

    def _write(self, message: str, **more: object) -> None:
        line = format_json_line("info", message, at_s=self._clock.now_us() / 1e6, **more)
        sys.stderr.write(f"{line}\n")
        sys.stderr.flush()


def progress_panel(name: str, progress: RunProgress) -> RenderableType:
    """Render three columns, for the stream, the quality and the model, with any problems below."""
    stream = _stream_column(progress)
    quality = _quality_column(progress)
    model = {
        "rows": f"{progress.rows:,}",
        "admitted": f"{progress.rows_admitted:,}",
        "expired": f"{progress.rows_expired:,}",
        "epoch": f"{progress.epoch:,}",
    }

    grid = Table.grid(padding=(0, 1))
    # Each of the three columns has a label, a value and a gap. The widths fit most values, so that the panel keeps
    # its size.
    for width in (len("2023-11-14 22:13:20"), len("0.7512"), len("123,456,789")):
        grid.add_column(style="dim", no_wrap=True)
        grid.add_column(style="bold", no_wrap=True, min_width=width)
        grid.add_column()
    for row in zip_longest(stream.items(), quality.items(), model.items(), fillvalue=("", "")):
        cells = []
        for label, value in row:
            cells += [label, value, ""]  # the empty cell separates the columns
        grid.add_row(*cells)

    footer = format_nonzero_counts(progress)
    if progress.steps is None:  # only a job with a model reads records
        footer.insert(0, f"quarantined {sum(progress.quarantined.values()):,}")
    if progress.store is not None:
        footer.append(f"store {_format_store_status(progress)}")
    title = Text.assemble(
        name, " · ", (format_run_state(progress), _STYLES.get(progress.state, "yellow"))
    )
    lines = [Text("   ".join(footer))]
    lines += [
        Text(condition.text, "red" if condition.flag == "stalled" else "yellow")
        for condition in current_conditions(progress)
    ]

    panel = Panel(
        Group(*render_reward_lines(progress.loop), grid, *lines),
        title=title,
        title_align="left",
        expand=False,
    )
    return Constrain(panel, _PANEL_COLUMNS)


def _stream_column(progress: RunProgress) -> dict[str, str]:
    stream = {
        "examples": f"{progress.examples:,}",
        "rate": formatting.format_rate(progress.examples_per_s),
        "time": formatting.format_elapsed(progress.elapsed_s),
        "event time": formatting.format_timestamp(progress.event_ts_us),
    }
    if progress.staleness_p99_s is not None:
        median = formatting.format_seconds(progress.staleness_p50_s)
        p99 = formatting.format_seconds(progress.staleness_p99_s)
        stream["staleness"] = f"{median}, p99 {p99}"
    return stream


def _quality_column(progress: RunProgress) -> dict[str, str]:
    """Return the metrics of classification or regression, and then those of retrieval, if any.

    A retrieval job without labels shows only metrics of retrieval, and two more of them. A job of tables alone
    has no metrics, and shows the steps of its loop instead.
    """
    if progress.steps is not None:
        return {"steps": f"{progress.steps:,}"}

    quality = {
        "AUC": formatting.format_metric(progress.auc),
        "log loss": formatting.format_metric(progress.log_loss),
        "calibration": formatting.format_metric(progress.calibration, 3),
        "window AUC": formatting.format_metric(progress.window_auc),
        **{
            name.upper(): formatting.format_metric(value)
            for name, value in progress.ranking.items()
        },
    }
    if progress.rmse is not None:
        quality = {"RMSE": formatting.format_amount(progress.rmse)}

    if (top := progress.retrieval) is not None:
        retrieval = {f"HR@{top.k}": top.hit_rate, "  popular": top.popular_hit_rate}
        if not progress.has_labels:
            quality = {}
            retrieval |= {f"NDCG@{top.k}": top.ndcg, "coverage": top.coverage}
        quality |= {name: formatting.format_metric(value) for name, value in retrieval.items()}
    return quality


def render_reward_lines(metrics: Mapping[str, float | None]) -> list[Text]:
    """Render what a closed loop earns. Other jobs get no lines."""
    return [
        Text.assemble((f"{name:<19}", "dim"), (f"{value:>6} ", "bold"), (note, "dim"))
        for name, value, note in format_loop_metrics(metrics)
    ]


def _format_store_status(progress: RunProgress) -> str:
    if progress.saved_epoch is None:
        return str(progress.store)
    return f"{progress.store}, saved epoch {progress.saved_epoch:,}"
