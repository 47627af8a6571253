"""A consumer of changes follows each kind of job through restarts and an offline resharding."""

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import trilith
from tests.cluster.admin.consumer import Consumer
from tests.e2e.operations.test_erasure import ADA, BOB, JOBS, records, write_job
from tests.e2e.operations.test_forget import list_as_deleted, train
from trilith.cluster.admin.offline import OfflineStore

pytestmark = pytest.mark.system


def exported_rows(store, folder):
    """Return the name and the weights of each fid in a Parquet export of the newest checkpoint."""
    epoch = store.manifest(None).at.epoch
    store.export_parquet(str(epoch), str(folder), on_progress=print)
    files = [file for file in folder.glob("rows-*.parquet") if file.name != "rows-pairs.parquet"]
    rows = [row for file in files for row in pq.read_table(file).to_pylist()]
    return {row["fid"]: (row["name"], row["weights"]) for row in rows}


@pytest.mark.slow
@pytest.mark.parametrize("kind", JOBS)
def test_the_changes_of_later_runs_lead_to_the_rows_of_an_export(tmp_path, kind):
    job = write_job(tmp_path, JOBS[kind], [ADA, BOB])
    train(job)
    store = OfflineStore.open(str(tmp_path / "store"))
    reader = trilith.ChangeReader(tmp_path / "store")
    consumer = Consumer()
    consumer.apply(reader.read())

    store.reshard(3, dry_run=False, on_progress=print)
    later = pa.Table.from_pylist(records([ADA, BOB, "eve"], first=24))
    pq.write_table(later, tmp_path / "data" / "2.parquet")
    train(job)  # with the job's own number of shards again
    list_as_deleted(tmp_path / "store", "user", ADA)

    changes = reader.read(consumer.version)
    assert not changes.is_full, changes.reason
    consumer.apply(changes)
    rows = {fid: (row.name, row.weights) for fid, row in consumer.rows.items()}
    assert rows == exported_rows(store, tmp_path / "export")
    assert ADA not in str(rows)
