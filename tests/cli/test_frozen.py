"""trilith serve --frozen: checkpoints served by processes that only read."""

from __future__ import annotations

import signal
from typing import TYPE_CHECKING

import grpc
import pytest

from tests.cluster.recipes import run
from tests.conditions import until
from tests.e2e.jobs import write_job
from tests.e2e.processes import Process, start
from tests.ports import free_port
from trilith.base.clock import SystemClock
from trilith.cluster.admin.offline.store import OfflineStore
from trilith.job import load_job
from trilith.job.opening.checkpoint import open_checkpoint
from trilith.job.planner import resolve_job_config
from trilith.ps.store.names import MANIFESTS
from trilith.ps.store.records.lease_record import read_leases
from trilith.serving import rows_pb2, rows_pb2_grpc
from trilith.serving.client import PredictClient
from trilith.serving.predict.query import QueryRules, read_query
from trilith.serving.requests import row_wise_request
from trilith.serving.sharded.part import NO_BUCKETS, Part

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ps.store.formats.rows import BucketRange

pytestmark = pytest.mark.system

__all__ = ["start"]

SERVING = r"serving small on (\S+:\d+), frozen at epoch (\d+)"


@pytest.mark.slow
def test_several_frozen_servers_run_alongside_a_trainer(
    start: type[Process], tmp_path: Path
) -> None:
    """Only the trainer takes leases, it is not disturbed, and answers stay those of one epoch."""
    job = write_job(
        tmp_path,
        source={"format": "synthetic", "records": None},
        store={"url": "store", "checkpoint_every": "50ms"},
    )
    trainer = start("serve", job, "--plain")
    trainer.wait_for("serving small on")
    store = OfflineStore.open(str(tmp_path / "store"))
    until(lambda: store.location.list(MANIFESTS), "a checkpoint")
    until(lambda: store.manifest(None).has_trained_model, "a checkpoint after the first example")
    frozen = [start("serve", job, "--frozen", "--plain") for _ in range(2)]
    found = [process.wait_for(SERVING) for process in frozen]
    for match in found:
        with PredictClient(match[1], timeout_s=60.0) as client:
            first, last = (client.predict({"user_id": 1}, [{"item_id": 2}]) for _ in range(2))
        assert first.version.shards[0].epoch == last.version.shards[0].epoch == int(match[2])
        assert 0 < first.staleness_s < last.staleness_s
        assert first.probabilities == last.probabilities
    # The trainer itself draws tokens whenever it deals its partitions out, which a checkpoint may precede.
    assert {lease.holder.pid for lease in read_leases(store.location)} == {trainer.pid}
    for process in frozen:
        code, _, err = process.end(signal.SIGTERM)
        assert code == 0
        assert "Traceback" not in err
    code, _, err = trainer.end(signal.SIGTERM)
    assert (code, "Traceback" in err) == (0, False)


def test_frozen_server_serves_the_chosen_version_or_snapshot(
    start: type[Process], tmp_path: Path
) -> None:
    """Without a trainer, and without the data that it learned from."""
    job = write_job(tmp_path, store={"url": "store"})
    assert run("train", job, "--quiet").exit_code == 0
    # The first may have been made before anything was learned.
    found = OfflineStore.open(str(tmp_path / "store")).checkpoints()
    epoch = next(checkpoint.epoch for checkpoint in found if checkpoint.rows)
    served = start("serve", job, "--frozen", "--epoch", epoch, "--plain").wait_for(SERVING)
    assert int(served[2]) == epoch


def test_embedding_shards_are_served_by_separate_processes(
    start: type[Process], tmp_path: Path
) -> None:
    """A server that holds rows, and one that answers from them."""
    job = write_job(tmp_path, store={"url": "store"})
    assert run("train", job, "--quiet").exit_code == 0
    held = start("serve", job, "--frozen", "--part", "1/1", "--plain")
    at = held.wait_for(r"holding part 1/1 of small, [\d,]+ rows, on (\S+:\d+)")[1]
    front = start("serve", job, "--frozen", "--parts", at, "--plain").wait_for(SERVING)
    with PredictClient(front[1], timeout_s=60.0) as client:
        found = client.predict({"user_id": 1}, [{"item_id": 2}, {"item_id": 3}])
        assert client.get_model().rows == 0
    plan = resolve_job_config(load_job(job))
    whole = open_checkpoint(plan, plan.store_url, None, print).predictor(SystemClock())
    request = row_wise_request({"user_id": 1}, [{"item_id": 2}, {"item_id": 3}])
    query = read_query(request, QueryRules(whole.fields, 10), 0)
    assert found.probabilities.tolist() == whole.predict(query).probabilities.tolist()

    # A caller that has not read the store gets no rows.
    wanted = rows_pb2.WantedRows(table="default", fids=bytes(8))
    with grpc.insecure_channel(at) as channel:
        response = rows_pb2_grpc.RowsStub(channel).Read(
            rows_pb2.ReadRowsRequest(part=1, parts=1, tables=[wanted]), timeout=60.0
        )
    assert (response.denied, len(response.tables)) == (True, 0)


def test_embedding_shards_loaded_from_the_store_partition_the_rows(tmp_path: Path) -> None:
    """Each row is in one of them, also where blocks follow the full snapshot."""
    job = write_job(tmp_path, store={"url": "store", "compact_after": {"blocks": 2}})
    assert run("train", job, "--quiet").exit_code == 0
    plan = resolve_job_config(load_job(job))

    def rows(buckets: BucketRange | None) -> int:
        checkpoint = open_checkpoint(plan, plan.store_url, None, print)
        return checkpoint.read_replica(SystemClock(), buckets=buckets).stats().rows

    parts = [rows(Part(number, 3).buckets) for number in (1, 2, 3)]
    assert sum(parts) == rows(None)
    assert max(parts) < 0.5 * sum(parts)
    assert rows(NO_BUCKETS) == 0


@pytest.mark.parametrize(
    ("arguments", "code", "said"),
    [
        (("--frozen",), 2, "needs a checkpoint store"),
        (("--frozen", "--store", "{folder}"), 2, "is not a store"),
        (("--frozen", "--from", "3"), 2, "--from is only for training"),
        (("--listen", "127.0.0.1:0", "--cluster", "local"), 2, "--listen does not work"),
        (("--listen", "127.0.0.1:port"), 2, "serve.listen"),
        (("--epoch", "3"), 2, "require --frozen"),
        (("--part", "1/2"), 2, "require --frozen"),
        (("--frozen", "--part", "3/2"), 2, "there is no part 3/2"),
        (("--frozen", "--parts", "here"), 2, "'here' is not HOST:PORT"),
    ],
)
def test_invalid_options_are_rejected(
    tmp_path: Path, arguments: tuple[str, ...], code: int, said: str
) -> None:
    given = [argument.format(folder=tmp_path) for argument in arguments]
    result = run("serve", write_job(tmp_path), *given)
    assert result.exit_code == code
    assert said in " ".join(result.output.replace("│", " ").split())


def test_listen_also_overrides_the_address_of_a_training_server(
    start: type[Process], tmp_path: Path
) -> None:
    address = f"127.0.0.1:{free_port()}"
    server = start("serve", write_job(tmp_path), "--listen", address, "--plain")
    server.wait_for(f"serving small on {address}")
