"""Assemble the commands of ps-admin into one application."""

from __future__ import annotations

from trilith.cli.admin.exit_codes import EXIT_CODES
from trilith.cli.admin.forget import forget
from trilith.cli.admin.inspection import diff, inspect_app
from trilith.cli.admin.operations import (
    cancel,
    expire,
    failover,
    pause,
    reshard,
    restore,
    resume,
    rollback,
    scale,
)
from trilith.cli.admin.snapshot import export, list_, prune, snapshot_app, verify
from trilith.cli.admin.status import status, tables, top
from trilith.cli.terminal.console_app import make_console_app, tidy_help
from trilith.cli.terminal.standard_streams import run_command

_HELP = """Inspect and operate a running job, or its checkpoint store while no job is running.

Select the job or store with --target, or set TRILITH_TARGET for all commands. If you give a store, ps-admin
finds the job that is running on it. With --cluster, it finds the job through Ray, from any machine of the cluster.

\b
Examples:
  ps-admin status -t runs/clicks/store      show the job's status
  ps-admin status -t clicks --cluster auto  the same, for a job on Ray
  export TRILITH_TARGET=runs/clicks/store
  ps-admin list                             list the checkpoints
  ps-admin pause training
"""

# The panels of the help.
_STATUS = "Status"
_OPERATIONS = "Operations on a running job"
_STORE_OPERATIONS = "Operations on a running job or a store"
_CHECKPOINTS = "Checkpoints"

app = make_console_app("ps-admin", help_text=_HELP, exit_codes=EXIT_CODES)
for command in (status, top, tables):
    app.command(rich_help_panel=_STATUS)(command)
app.add_typer(inspect_app, name="inspect", rich_help_panel=_STATUS)

for command in (rollback, restore, scale, failover, pause, resume, expire, cancel):
    app.command(rich_help_panel=_OPERATIONS)(command)
for command in (reshard, forget):
    app.command(rich_help_panel=_STORE_OPERATIONS)(command)

app.add_typer(snapshot_app, name="snapshot", rich_help_panel=_CHECKPOINTS)
app.command(rich_help_panel=_CHECKPOINTS)(diff)
# Shortcuts for frequently used snapshot commands.
app.command("list", rich_help_panel=_CHECKPOINTS)(list_)
app.command("verify", rich_help_panel=_CHECKPOINTS)(verify)
app.command("prune", rich_help_panel=_CHECKPOINTS)(prune)
app.command("export", rich_help_panel=_CHECKPOINTS)(export)


tidy_help(app)


def main() -> None:
    run_command(app)
