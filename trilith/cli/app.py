"""Assemble the commands of `trilith` into one application."""

from __future__ import annotations

import os
import signal
import sys
from functools import cache
from importlib import import_module
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import typer

from trilith.base.priority import allow_process_renice
from trilith.base.rpc.listening import raise_open_file_limit
from trilith.base.switching import SWITCH_INTERVAL_S
from trilith.base.thread_limit import record_thread_limit
from trilith.cli.exit_codes import EXIT_CODES
from trilith.cli.json_output import JsonResultsCommand
from trilith.cli.terminal.console_app import ConsoleCommand, make_console_app, tidy_help
from trilith.cli.terminal.standard_streams import run_command

if TYPE_CHECKING:
    from collections.abc import Iterable

_HELP = """Train recommendation models on a live stream, and serve each update within seconds.

\b
Examples:
  trilith demo                                    run a one-minute demo
  trilith init clicks.csv --label clicked         write a job file for your data
  trilith job validate examples/custom-csv.yaml   check a job and its data
  trilith train examples/custom-csv.yaml          train and report metrics
  trilith serve examples/custom-csv.yaml          train and serve predictions
  trilith job reference features                  look up job file keys
"""

# The panels of the help, with each command's function or group of subcommands in trilith.cli.
_PANELS = {
    "Get started": {
        "demo": "demo.demo",
        "init": "init.init",
        "job": "job.job_app",
        "warm-up": "warm_up.warm_up",
    },
    "Run a job": {
        "train": "train.train",
        "serve": "serve.serve",
        "join": "join.join",
        "stop": "stop.stop",
    },
    "Evaluate and tune": {
        "compare": "compare.compare",
        "tune": "tune.tune",
        "backtest": "backtest.backtest",
        "evaluate": "evaluate.evaluate",
    },
    "Use a model": {
        "predict": "predict.predict",
        "recommend": "recommend.recommend",
        "score": "score.score",
        "explain": "explain.explain",
        "load": "load.load",
    },
    "Manage models and data": {
        "promote": "models.promote",
        "models": "models.models_app",
        "items": "items.items_app",
        "events": "events.events_app",
    },
}
_COMMAND_PANELS = {name: panel for panel, commands in _PANELS.items() for name in commands}


class _OneLabelCommand(ConsoleCommand):
    """A command that rejects several labels. For other options, the last value wins."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        # Splitting at "=" treats `--label=a` like `--label a`.
        words = [part for word in args for part in word.split("=", 1)]
        labels = {value for option, value in pairwise(words) if option == "--label"}
        if len(labels) > 1:
            advice = "give this option once, and list several under `labels` in the job"
            raise typer.BadParameter(advice, ctx, param_hint="--label")
        return super().parse_args(ctx, args)


# The commands that parse their arguments in a special way.
_COMMAND_CLASSES: dict[str, type[ConsoleCommand]] = {
    "init": _OneLabelCommand,
    "train": JsonResultsCommand,
    "compare": JsonResultsCommand,
    "tune": JsonResultsCommand,
    "backtest": JsonResultsCommand,
}


def _build_app(names: Iterable[str]) -> typer.Typer:
    """Return the application with these commands, and import only their modules."""
    app = make_console_app("trilith", help_text=_HELP, exit_codes=EXIT_CODES)
    for name in names:
        panel = _COMMAND_PANELS[name]
        module, _, attribute = _PANELS[panel][name].partition(".")
        command = getattr(import_module(f"trilith.cli.{module}"), attribute)
        if isinstance(command, typer.Typer):
            app.add_typer(command, name=name, rich_help_panel=panel)
        else:
            app.command(name, cls=_COMMAND_CLASSES.get(name), rich_help_panel=panel)(command)
    tidy_help(app)
    return app


@cache
def __getattr__(name: str) -> typer.Typer:
    """Build `app`, the application with all commands, on first use."""
    if name != "app":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _build_app(_COMMAND_PANELS)


# Set before numpy loads. The matrices are small and all cores are already busy, so contending BLAS threads
# made the demo 13 times slower on two cores.
_BLAS_THREADS = ("OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "OMP_NUM_THREADS")


def main() -> None:
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    record_thread_limit(os.environ)
    for name in _BLAS_THREADS:
        os.environ.setdefault(name, "1")
    raise_open_file_limit()
    allow_process_renice()
    if os.getpid() == 1:
        # PID 1 in a container receives only the signals for which it has a handler.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))

    # A command starts faster without the imports of the others. The main help needs them all.
    first_argument = sys.argv[1] if len(sys.argv) > 1 else ""
    names = [first_argument] if first_argument in _COMMAND_PANELS else list(_COMMAND_PANELS)
    run_command(_build_app(names))
