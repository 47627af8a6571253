"""An unchanged job gets no warning when it restarts on a real log, with drift, expiry, dropout and a rare label."""

import os
from dataclasses import replace
from pathlib import Path

import pyarrow.parquet as pq
import pytest

import trilith
from tests.job.changes.versions import Version
from tests.more import extra_cases
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location

pytest.importorskip("torch")
pytestmark = pytest.mark.system

DATA = Path(os.environ.get("TRILITH_DATA", Path(__file__).parents[4] / "shared" / "data"))
RECORDS_PER_RUN = 1_800
KEYS = {
    "source": {"format": "parquet", "path": "../days"},
    "store": {"url": "../store"},
    "event_time": {"column": "time_ms", "unit": "ms"},
    "features": [
        {"name": "user_id", "kind": "categorical", "ttl": "1h"},
        {"name": "video_id", "kind": "categorical", "ttl": "2h"},
        {"name": "tab", "kind": "categorical"},
        {"name": "duration_ms", "kind": "numeric"},
    ],
}
# About one view in a thousand leads to a follow.
MODULE = Version(labels=("long_view", "is_follow"), keys=KEYS)


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [3, *extra_cases([50])])
@pytest.mark.parametrize(
    "version", [MODULE, replace(MODULE, model={"kind": "deepfm"})], ids=["module", "deepfm"]
)
def test_an_unchanged_job_restarts_without_a_warning(tmp_path, caplog, version, restarts) -> None:
    path = DATA / "kuairand" / "val.parquet"
    if not path.exists():
        pytest.skip("needs kuairand/val.parquet in TRILITH_DATA")
    log = pq.read_table(path).sort_by("time_ms")
    (tmp_path / "days").mkdir()

    for run in range(1 + restarts):
        records = log.slice(run * RECORDS_PER_RUN, RECORDS_PER_RUN)
        pq.write_table(records, tmp_path / "days" / f"{run:02}.parquet")
        # Each run has its own folder, so it imports and traces the code again. Any warning is an error.
        job = version.write(tmp_path / f"run-{run}")
        progress = trilith.Job(job).train()
        trilith.load(job)

    assert progress.examples == (1 + restarts) * RECORDS_PER_RUN
    assert progress.rows_expired
    assert not [message for message in caplog.messages if "change" in message]
    assert not [*CheckpointCatalog(open_location(str(tmp_path / "store"))).snapshots()]
