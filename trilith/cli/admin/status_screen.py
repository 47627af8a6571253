"""Render a job's status in the terminal, for `ps-admin status` and `ps-admin top`."""

from __future__ import annotations

import os
import shlex
import sys
import time
from collections import Counter
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from rich.columns import Columns
from rich.console import Group
from rich.constrain import Constrain
from rich.live import Live
from rich.text import Text

from trilith.base import formatting
from trilith.cli.admin import screen
from trilith.cli.admin.label_tables import labels_table, slice_tables
from trilith.cli.admin.verdict import render_verdict
from trilith.cli.reporter import render_reward_lines
from trilith.cli.terminal.console import make_console
from trilith.cluster.admin.errors import AdminTimeoutError, AdminUnreachableError
from trilith.cluster.status_page.trainers import is_own_model_live
from trilith.worker.metrics.label_metrics import format_period
from trilith.worker.metrics.loop_figures import SOURCE_HEADINGS, candidate_source_rows
from trilith.worker.metrics.worker_skew import WorkerSkew

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from rich.console import RenderableType
    from rich.table import Table

    from trilith.cluster.admin.client import AdminClient
    from trilith.cluster.coordinator.reports import (
        GuardStatus,
        JobStatus,
        Operation,
        ServedModel,
    )
    from trilith.ps.status import ReplicaStatus, ShardStatus, StoreStatus

_METRICS_COLUMNS = 80
# The table of the labels replaces these metrics of the first label.
_IN_LABELS_TABLE = frozenset(
    f"{period}{name}"
    for period in ("", "window_")
    for name in ("auc", "log_loss", "calibration", "rmse")
)
_KEYS = "q to quit"


def watch_status(job: AdminClient, first: JobStatus, interval_s: float) -> None:
    """Refresh the status every interval_s seconds until the user presses q or Ctrl-C.

    If the job does not respond, its last status stays on the screen. Other errors are raised.
    """
    status = first
    with (
        suppress(KeyboardInterrupt),
        _listen_for_quit_key() as is_quit_pressed,
        Live(
            _render_frame(status, None), console=make_console(), screen=True, auto_refresh=False
        ) as live,
    ):
        live.refresh()
        while not is_quit_pressed(interval_s):
            try:
                status = job.status()
                error = None
            except (AdminUnreachableError, AdminTimeoutError) as failure:
                error = str(failure)
            live.update(_render_frame(status, error), refresh=True)


def status_panel(status: JobStatus) -> RenderableType:
    parts: list[RenderableType] = [render_verdict(status), Text(), _render_title(status)]
    if status.code_hash:
        parts.append(Text.assemble(("code ", "dim"), (status.code_hash, "bold")))
    parts += [*render_reward_lines(status.metrics), _render_metrics(status)]
    if status.active_workers > 1 or status.idle_workers_reason:
        reason = f" ({status.idle_workers_reason})" if status.idle_workers_reason else ""
        parts.append(
            Text.assemble(("active workers ", "dim"), (f"{status.active_workers}", "bold"), reason)
        )

    if status.labels:
        parts.append(labels_table(status.labels))
    if sources := candidate_source_rows(status.metrics):
        table = screen.make_table(*SOURCE_HEADINGS, text=("source",))
        for row in sources:
            table.add_row(*row)
        parts.append(table)

    if status.shards:
        parts.append(_shards_table(status.shards))
    if status.replicas:
        parts.append(_replicas_table(status.replicas))
        parts += _serving_notes(status.replicas)
        parts += _removed_feature_notes(status.replicas)
    if len(status.models) > 1:
        parts.append(_models_table(status.models))

    parts += _render_notes(status)
    # These tables can be long, and `top` shows only as much as fits on the screen.
    if slices := slice_tables(status.labels):
        parts += Text(), *slices
    return Group(*parts)


def render_store_line(store: StoreStatus | None, now_us: int) -> Text:
    if store is None:
        return Text("store: none, so the job cannot roll back to a checkpoint", "yellow")
    note = Text(f"store {store.url}: ")
    note.append(store.state, "green" if store.state == "ok" else "yellow")
    if store.committed_epoch is None or store.committed_us is None:
        note.append(", no checkpoint yet")
    else:
        age_s = max((now_us - store.committed_us) / 1e6, 0.0)
        note.append(
            f", newest checkpoint epoch {store.committed_epoch:,}, {formatting.format_elapsed(age_s)} ago"
        )

    checkpoints = formatting.format_count(store.checkpoints, "checkpoint")
    note.append(f", {checkpoints} in {formatting.format_bytes(store.stored_bytes)}")
    if store.compacting:
        note.append(", compacting")
    if store.last_error is not None:
        note.append(f"\n  {store.last_error}", "yellow")
    return note


def _render_frame(status: JobStatus, error: str | None) -> RenderableType:
    """Render one frame of `top`. `error` explains why the status is out of date."""
    footer = Text(_KEYS, "dim")
    if error is not None:
        footer = Text(f"this is the last status known: {error}", "bold red").append(
            f"   {_KEYS}", "dim"
        )
    return Group(status_panel(status), footer)


def _render_title(status: JobStatus) -> Text:
    title = Text()
    title.append(status.job, "bold")
    is_held = status.guard is not None and status.guard.state == "holding"
    is_healthy = status.state in ("training", "finished") and not status.paused and not is_held
    title.append(f"  {status.state}", "bold green" if is_healthy else "bold yellow")
    if status.paused:
        activities = " and ".join(status.paused)
        title.append(
            f" ({activities})" if status.state == "paused" else f" ({activities} paused)",
            "bold yellow",
        )

    up_s = (status.now_us - status.started_us) / 1e6
    title.append(
        f"  model {status.model}, trilith {status.version}, pid {status.pid} on {status.host}, "
        f"up {formatting.format_elapsed(up_s)}",
        "dim",
    )
    return title


def _render_metrics(status: JobStatus) -> RenderableType:
    """Render the job's metrics in columns that fit a small terminal."""
    cells = [] if status.steps is None else [("steps", formatting.format_number(status.steps))]
    cells += [
        ("examples", formatting.format_number(status.examples)),
        ("rate", f"{formatting.format_number(status.examples_per_s)}/s"),
        ("event time", formatting.format_timestamp(status.event_ts_us)),
        ("epoch", formatting.format_number(status.epoch)),
        ("generation", formatting.format_number(status.generation)),
    ]
    cells += WorkerSkew.from_shards(status.shards).display_rows()
    elsewhere = _IN_LABELS_TABLE if status.labels else ()
    # render_reward_lines() shows the metrics of a closed loop.
    cells += [
        (name.replace("_", " "), formatting.format_number(value, 4))
        for name, value in status.metrics.items()
        if value is not None and not name.startswith("loop_") and name not in elsewhere
    ]
    texts = [Text.assemble((f"{label} ", "dim"), (value, "bold")) for label, value in cells]
    columns = Constrain(Columns(texts, padding=(0, 2)), _METRICS_COLUMNS)

    window = status.labels[0].window if status.labels else None
    if window is None or status.metrics.get("window_gauc") is None:
        return columns
    return Group(
        columns, Text(f"the window of the slate metrics is {format_period(window)}", "dim")
    )


def _shards_table(shards: Sequence[ShardStatus]) -> Table:
    table = screen.make_table(
        "shard", "rows", "memory", "epoch", "gen", "standby", "pushes", "repeated",
        "positions", text=("positions",),
    )  # fmt: skip
    for shard in shards:
        table.add_row(
            str(shard.shard),
            formatting.format_number(shard.rows),
            formatting.format_bytes(shard.allocated_bytes),
            formatting.format_number(shard.epoch),
            str(shard.generation),
            formatting.format_number(shard.standby_epoch),
            formatting.format_number(shard.pushes_applied),
            formatting.format_number(shard.pushes_repeated),
            screen.format_positions(shard.positions),
        )
    return table


def _replicas_table(replicas: Sequence[ReplicaStatus]) -> Table:
    table = screen.make_table(
        "replica", "state", "rows", "epochs", "staleness", "newest event", "p50", "p99",
        text=("replica", "state", "epochs"), times=("newest event",),
    )  # fmt: skip
    for replica in replicas:
        state = "ready" if replica.ready else "not ready"
        table.add_row(
            replica.address,
            state if replica.last_error is None else f"{state}: {replica.last_error}",
            formatting.format_number(replica.rows),
            " ".join(map(str, replica.epochs)) or formatting.UNKNOWN,
            _format_ages(replica),
            formatting.format_timestamp(replica.newest_event_ts_us),
            formatting.format_seconds(replica.staleness_p50_s),
            formatting.format_seconds(replica.staleness_p99_s),
        )
    return table


def _format_ages(replica: ReplicaStatus) -> str:
    """Return the age of the embeddings, with that of the layers below it if they are over a second older."""
    lines = [formatting.format_seconds(replica.age_s)]
    if (replica.layers_age_s or 0) > (replica.age_s or 0) + 1:
        lines += "layers", formatting.format_seconds(replica.layers_age_s)
    return "\n".join(lines)


def _serving_notes(replicas: Sequence[ReplicaStatus]) -> list[Text]:
    """Return a line that says where a single-process job answers requests, or nothing on a cluster."""
    if pids := [str(replica.serving_pid) for replica in replicas if replica.serving_pid]:
        return [Text(f"serving: from child process {', '.join(pids)}")]
    reason = next((replica.why_in_threads for replica in replicas if replica.why_in_threads), None)
    if reason:
        return [Text(f"serving: from threads of the training process, because {reason}")]
    return []


def _removed_feature_notes(replicas: Sequence[ReplicaStatus]) -> list[Text]:
    """Return a line that counts the requests with each removed feature, or nothing if there were none."""
    counts = Counter[str]()
    for replica in replicas:
        counts.update(replica.removed_features)
    if not counts:
        return []
    listed = ", ".join(f"{feature} {count:,}" for feature, count in counts.most_common())
    return [Text(f"requests with removed features, which are ignored: {listed}")]


def _models_table(models: Sequence[ServedModel]) -> Table:
    """Render the served models, live model first. `age` is the age of a model's weights."""
    table = screen.make_table(
        "answers", "share", "ready", "behind", "age", "trained by", text=("answers", "trained by")
    )
    for model in models:
        table.add_row(
            f"{model.name} ({model.label})",
            screen.format_percentage(model.share),
            f"{model.ready} of {model.replicas}",
            formatting.format_seconds(model.behind_s),
            formatting.format_seconds(model.age_s),
            screen.describe_trainer(model.trainer),
        )
    return table


def _render_notes(status: JobStatus) -> list[RenderableType]:
    notes = [_operation_note(operation, status.now_us) for operation in status.operations]
    if status.guard is not None:
        notes.append(
            _render_guard_status(status.guard, status.now_us, is_own_live=is_own_model_live(status))
        )
    notes.append(render_store_line(status.store, status.now_us))

    if status.skips:
        partitions = {name for shard in status.shards for name in shard.positions}
        notes.append(
            Text(f"skipped after rollbacks: {screen.format_skips(status.skips, partitions)}")
        )
    if status.balances:
        notes.append(Text("\n  ".join(["outcomes:", *map(str, status.balances)])))
    if status.quarantined:
        total = sum(status.quarantined.values())
        reasons = formatting.summarize_reason_counts(status.quarantined, "\n  ")
        notes.append(Text(f"quarantined: {total:,}\n  {reasons}"))
    return list(notes)


def _operation_note(operation: Operation, now_us: int) -> Text:
    note = Text("in progress: ").append(operation.name, "bold")
    note.append(f", for {formatting.format_elapsed(max((now_us - operation.since_us) / 1e6, 0.0))}")
    if operation.waits_for is not None:
        note.append(f"\n  waiting for {operation.waits_for}", "yellow")
        if operation.cancellable:
            note.append(f"\n  to cancel it, run ps-admin cancel {shlex.quote(operation.name)}")
    return note


def _render_guard_status(guard: GuardStatus, now_us: int, *, is_own_live: bool) -> Text:
    """Render the data guard, which is "learning" a baseline, "watching" the data, or "holding" back publishing.

    is_own_live: Whether the live model is the one that this job trains.
    """
    note = Text("guard: ")
    if guard.state != "holding":
        summary = (
            "still collecting a baseline" if guard.state == "learning" else "the data looks normal"
        )
        return note.append(summary, "green" if guard.state == "watching" else "")

    since_s = max((now_us - guard.since_us) / 1e6, 0.0)
    note.append(f"publishing is held, for {formatting.format_elapsed(since_s)}", "bold yellow")
    if guard.epoch and is_own_live:
        note.append(f"; replicas serve the checkpoint of epoch {guard.epoch:,}")
    note.append("\n  " + formatting.summarize_reasons(guard.reasons, "\n  "), "yellow")
    return note.append("\n  to publish anyway, run ps-admin resume publishing")


@contextmanager
def _listen_for_quit_key() -> Iterator[Callable[[float], bool | None]]:
    """Yield a function that waits up to some seconds for a key, and returns whether that was the quit key, q.

    Without a terminal, the function only sleeps, and returns None.
    """
    if not sys.stdin.isatty():
        yield time.sleep
        return
    import select
    import termios
    import tty

    def is_pressed(timeout_s: float) -> bool:
        if not select.select([sys.stdin], [], [], timeout_s)[0]:
            return False
        keys = os.read(sys.stdin.fileno(), 64)
        # An empty read means that the terminal was closed.
        return not keys or b"q" in keys.lower()

    original_mode = termios.tcgetattr(sys.stdin)
    tty.setcbreak(sys.stdin)
    try:
        yield is_pressed
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, original_mode)
