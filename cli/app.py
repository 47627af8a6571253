"""Assemble the commands of `trilith` into one application."""

from __future__ import annotations

import os
import signal
import sys

from trilith.base.rpc.listening import allow_more_files
from trilith.base.switching import SWITCH_INTERVAL_S
from trilith.cli.backtest import backtest
from trilith.cli.compare import compare
from trilith.cli.demo import demo
from trilith.cli.evaluate import evaluate
from trilith.cli.events import events_app
from trilith.cli.exit_codes import EXIT_CODES
from trilith.cli.explain import explain
from trilith.cli.init import init
from trilith.cli.job import job_app
from trilith.cli.join import join
from trilith.cli.load import load
from trilith.cli.models import models_app, promote
from trilith.cli.predict import predict
from trilith.cli.recommend import recommend
from trilith.cli.score import score
from trilith.cli.serve import serve
from trilith.cli.stop import stop
from trilith.cli.terminal.console_app import console_app, reflow
from trilith.cli.terminal.standard_streams import run_command
from trilith.cli.train import train
from trilith.cli.tune import tune
from trilith.cli.warm_up import warm_up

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

app = console_app("trilith", help_text=_HELP, exit_codes=EXIT_CODES)
app.command()(demo)
app.command()(init)
app.command()(train)
app.command()(serve)
app.command()(compare)
app.command()(tune)
app.command()(backtest)
app.command()(join)
app.command()(stop)
app.command()(predict)
app.command()(recommend)
app.command()(load)
app.command()(score)
app.command()(explain)
app.command()(evaluate)
app.command()(promote)
app.command()(warm_up)
app.add_typer(models_app, name="models")
app.add_typer(job_app, name="job")
app.add_typer(events_app, name="events")


reflow(app)


# Set before numpy loads. The matrices are small and all cores are already busy, so contending BLAS threads
# made the demo 13 times slower on two cores.
_BLAS_THREADS = ("OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "OMP_NUM_THREADS")


def main() -> None:
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    for name in _BLAS_THREADS:
        os.environ.setdefault(name, "1")
    allow_more_files()
    if os.getpid() == 1:
        # PID 1 in a container receives only the signals for which it has a handler.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    run_command(app)
