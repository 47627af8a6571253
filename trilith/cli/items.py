"""The `trilith items` commands: change, withdraw, restore and read the items of a running job."""

from __future__ import annotations

import json
from contextlib import contextmanager, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path  # noqa: TC003  # typer reads it
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.base.errors import SpecError, TrilithError
from trilith.cli.admin import confirmation
from trilith.cli.exit_codes import exit_on_error
from trilith.cli.options import JobFile  # typer reads it

if TYPE_CHECKING:
    from collections.abc import Iterator

    import pyarrow as pa

    from trilith.ingest.events_service.client import EventsClient
    from trilith.serving.client import PredictClient

_HELP = """Change, withdraw, restore and read the items that a running job recommends.

The job file gives the addresses, tokens and TLS settings.

\b
Examples:
  trilith items withdraw job.yaml lamp
  trilith items sync job.yaml products.csv --dry-run
"""
# A server that is still loading a large catalog lists it only afterward.
_TIMEOUT_S = 60.0
# How long to wait for the events service: to send changes, and to find out whether the job runs.
_CONNECT_S = 10.0
_PROBE_S = 1.0
_IDS_SHOWN = 5

Items = Annotated[list[str], typer.Argument(metavar="ITEM...", help="The IDs of the items.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]
Events = Annotated[
    str | None, typer.Option(metavar="HOST:PORT", help="Address of the events service.")
]
Target = Annotated[str | None, typer.Option(metavar="HOST:PORT", help="Address of a server.")]

items_app = typer.Typer(help=_HELP, no_args_is_help=True)


@items_app.command()
def update(
    job: JobFile,
    items: Items,
    values: Annotated[
        list[str] | None,
        typer.Option(
            "--set", metavar="K=V", help="Set an attribute, or with K= clear it. Repeatable."
        ),
    ] = None,
    events: Events = None,
    as_json: AsJson = False,
) -> None:
    """Add items, or change or clear their attributes. For a file of items, use sync --keep-missing.

    \b
    Examples:
      trilith items update job.yaml lamp --set price=19 --set sale_price=
    """
    if not all("=" in text for text in values or ()):
        raise typer.BadParameter("--set takes an attribute and its value, such as price=19")
    attributes = dict(text.split("=", 1) for text in values or ())
    with _connect(job, as_json=as_json) as served, served.events(events) as client:
        client.update_items(attributes | {served.items.column: item} for item in items)
    _show({"updated": len(items)}, as_json=as_json)


@items_app.command()
def withdraw(job: JobFile, items: Items, events: Events = None, as_json: AsJson = False) -> None:
    """Remove items from all recommendations at once, until they are restored.

    \b
    Examples:
      trilith items withdraw job.yaml lamp desk
    """
    with _connect(job, as_json=as_json) as served:
        served.withdraw(items, events, restore=False)
    _show({"withdrawn": len(items)}, as_json=as_json)


@items_app.command()
def restore(job: JobFile, items: Items, events: Events = None, as_json: AsJson = False) -> None:
    """End the withdrawal of items.

    \b
    Examples:
      trilith items restore job.yaml lamp
    """
    with _connect(job, as_json=as_json) as served:
        served.withdraw(items, events, restore=True)
    _show({"restored": len(items)}, as_json=as_json)


@items_app.command()
def get(job: JobFile, items: Items, target: Target = None, as_json: AsJson = False) -> None:
    """Show the state and the attributes of items, as they are served.

    \b
    Examples:
      trilith items get job.yaml lamp desk --json
    """
    with _connect(job, as_json=as_json) as served, served.servers(target) as client:
        described = client.get_items(items)
    if as_json:
        typer.echo(json.dumps({"items": [*map(asdict, described)]}, indent=2))
        return
    for item in described:
        typer.echo(f"{item.item}  {item.state}  {json.dumps(item.attributes, ensure_ascii=False)}")


@items_app.command()
def sync(
    job: JobFile,
    file: Annotated[Path, typer.Argument(help="A new export of the catalog.")],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the changes.")] = False,
    keep_missing: Annotated[
        bool, typer.Option("--keep-missing", help="Do not withdraw the items that the file lacks.")
    ] = False,
    ask_above: Annotated[
        float,
        typer.Option(
            min=0, max=1, help="Ask before withdrawing more than this share of the items."
        ),
    ] = 0.1,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")] = False,
    events: Events = None,
    target: Target = None,
    as_json: AsJson = False,
) -> None:
    """Update the items in an export, and withdraw all others until an export has them again.

    The file is read like the job's catalog. An empty cell clears its attribute, and so does an invalid value, with a
    warning. The command is safe to repeat, and restores no item that `trilith items withdraw` has removed.

    \b
    Examples:
      trilith items sync job.yaml products.csv --dry-run
      trilith items sync job.yaml new-prices.csv --keep-missing
    """
    import numpy as np

    from trilith.job.opening.catalog import read_catalog

    with _connect(job, as_json=as_json) as served:
        served.status.update(f"reading {file.name}")
        batches = [*read_catalog(served.job, file, may_skip=keep_missing)]
        # Converting the records validates all of them before anything is sent, and gives their IDs as integers.
        id_parts = [
            served.items.to_updates(part).items for part in served.records(batches, "checking")
        ]
        exported_ids = np.concatenate([np.empty(0, np.int64), *id_parts])

        served.status.update("listing the job's items")
        with served.servers(target) as servers:
            names = [*servers.list_items()]
        served_ids = served.items.identities(names)

        missing = []
        if not keep_missing:
            is_missing = ~np.isin(served_ids, exported_ids)
            missing = [names[index] for index in np.flatnonzero(is_missing)]
        updated = int(np.isin(exported_ids, served_ids).sum())
        report = {
            "added": len(exported_ids) - updated,
            "updated": updated,
            "withdrawn": len(missing),
        }

        examples = f"such as {', '.join(missing[:_IDS_SHOWN])}"
        withdraws_many = len(missing) > ask_above * len(names)
        if withdraws_many and not (yes or dry_run):
            served.status.stop()
            _confirm(f"{file} lacks {len(missing):,} of the job's {len(names):,} items, {examples}")
            served.status.start()

        if not dry_run:
            with served.events(events) as client:
                client.update_items(
                    record for part in served.records(batches, "sending") for record in part
                )
                client.withdraw_items(missing, until_updated=True)

    if as_json:
        typer.echo(json.dumps({**report, "dry_run": dry_run, "withdrawn_items": missing}))
    else:
        prefix = "dry run, nothing was changed: " if dry_run else ""
        typer.echo(prefix + _format_counts(report) + (f", {examples}" if missing else ""))


class _ServedJob:
    """A job file, with clients of the job's services. `status` is the progress line."""

    def __init__(self, file: Path) -> None:
        from trilith.cli.terminal.console import make_console
        from trilith.ingest.events_service.item_records import ItemRecords
        from trilith.job import load_job
        from trilith.job.planner import resolve_job_config
        from trilith.job.schema.compatibility import require_compatible

        self.job = load_job(file)
        require_compatible(self.job.document, "trilith items")
        self._config = resolve_job_config(self.job, follow=True)
        self.items = ItemRecords(self._config.examples)
        self.status = make_console(stderr=True).status("calling the job", spinner="line")

    def events(self, address: str | None, wait_s: float | None = None) -> EventsClient:
        """Connect to the events service at `address`, or else at the job's. Raises SpecError or SinkError."""
        from trilith.ingest.errors import SinkError
        from trilith.ingest.events_service.client import EventsClient
        from trilith.ingest.events_service.relay import published_address
        from trilith.job.opening.events import events_address

        if (section := self._config.events) is None:
            raise SpecError("the job has no events service; write catalog updates to its source")
        address = address or published_address(section.folder) or section.listen
        client = EventsClient(events_address(section, address))
        if not client.answers(wait_s or _CONNECT_S):
            client.close()
            raise SinkError(
                f"nothing was changed: cannot connect to the events service at {address}; start the "
                "job with trilith serve, or check --events and events.tls"
            )
        return client

    def withdraw(self, items: list[str], events: str | None, *, restore: bool) -> None:
        """Withdraw or restore items through the events service, the admin service or a stopped job's store.

        events: The address from --events, which rules out the store.
        """
        from trilith.base.rpc.certificates import internal_client_tls
        from trilith.base.rpc.tokens import pick_internal_token
        from trilith.cluster.admin.client import AdminClient
        from trilith.cluster.admin.offline import OfflineStore
        from trilith.cluster.admin.secret import secret_in_store
        from trilith.ps.withdrawals import WithdrawalChange

        admin = self._config.admin
        store = self._config.store_url
        if events is None and store is not None and self._is_stopped(store):
            change = WithdrawalChange.restore if restore else WithdrawalChange.withdraw
            OfflineStore.open(store).change_withdrawals(change(self.items.identities(items)))
            typer.echo("the job is not running, so the change was saved to its store", err=True)
            return

        # If the job has neither service, events() reports that.
        if self._config.events is not None or admin is None:
            with self.events(events) as client:
                send = client.restore_items if restore else client.withdraw_items
                send(items)
            return

        address = admin.listen if store is None else OfflineStore.open(store).admin_address()
        if address is None:
            raise SpecError("the job is not running; start it with trilith serve")
        token = pick_internal_token(admin.tokens)
        tls = internal_client_tls(admin.tls)
        find_secret = None
        if store is not None:
            find_secret = partial(secret_in_store, OfflineStore.open(store).location, address)
        with AdminClient(address, token=token, tls=tls, find_secret=find_secret) as coordinator:
            coordinator.withdraw(items, restore=restore)

    def _is_stopped(self, store: str) -> bool:
        """Return whether the job is known to be stopped: no events service responds, and its store says so."""
        from trilith.cluster.admin.offline import OfflineStore

        # Try the events service first, because the job may run with another store, or with one that
        # this machine cannot read.
        with suppress(TrilithError), self.events(address=None, wait_s=_PROBE_S):
            return False
        with suppress(TrilithError):
            return OfflineStore.open(store).is_stopped()
        return False

    def servers(self, address: str | None) -> PredictClient:
        """Return a client for `address`, or else for the replicas that the store lists and the job file's address."""
        from trilith.base.rpc.addresses import join_host_port
        from trilith.base.rpc.certificates import internal_client_tls
        from trilith.base.rpc.tokens import pick_internal_token
        from trilith.cluster.admin.replica_addresses import replicas_from_store
        from trilith.serving.client import PredictClient

        serve = self._config.serve
        store = self._config.store_url
        addresses = [address or join_host_port(serve.host, serve.port)]
        if address is None and store is not None:
            with suppress(SpecError):  # only a job on a cluster lists its replicas
                list_replicas = replicas_from_store(store)
                addresses = [*dict.fromkeys([*list_replicas(), *addresses])]
        token = pick_internal_token(serve.tokens)
        tls = internal_client_tls(serve.tls)
        return PredictClient(addresses, timeout_s=_TIMEOUT_S, token=token, tls=tls)

    def records(self, batches: list[pa.RecordBatch], step: str) -> Iterator[list[dict[str, Any]]]:
        """Yield the items of an export in parts, and show the progress."""
        from trilith.api.frames import as_records

        count = 0
        for batch in batches:
            yield as_records(batch.to_pylist())
            count += batch.num_rows
            self.status.update(f"{step}: {count:,} items")


@contextmanager
def _connect(file: Path, *, as_json: bool) -> Iterator[_ServedJob]:
    with exit_on_error(str(file), as_json=as_json):
        served = _ServedJob(file)
        with served.status:
            yield served


def _confirm(problem: str) -> None:
    question = f"{problem}. Withdraw them?"
    is_confirmed = confirmation.is_interactive() and typer.confirm(question, err=True)
    if not is_confirmed:
        raise SpecError(
            f"nothing was changed: {problem}; give --yes to withdraw them, or --keep-missing"
        )


def _show(counts: dict[str, int], *, as_json: bool) -> None:
    typer.echo(json.dumps(counts) if as_json else _format_counts(counts))


def _format_counts(counts: dict[str, int]) -> str:
    return ", ".join(f"{count:,} {change}" for change, count in counts.items())
