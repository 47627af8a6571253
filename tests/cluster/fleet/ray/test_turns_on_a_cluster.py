"""Workers that take turns at one file on Ray count every record once, through kills and scaling."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.cluster.fleet.running import running_on_cluster
from tests.faults.cluster.machines import kill, pid_of

pytestmark = [pytest.mark.system, pytest.mark.ray, pytest.mark.more, pytest.mark.timeout(600)]
# Resting workers cannot finish this many before the timeout.
RECORDS = 12_000_000


def test_job_on_one_file_survives_killed_workers_and_scaling(tmp_path, cluster):
    rows = np.arange(RECORDS)
    columns = {"ts": 1_700_000_000 + rows // 100, "user_id": rows % 1_009, "item_id": rows % 127}
    pq.write_table(pa.table(columns | {"click": rows % 2}), tmp_path / "log.parquet")
    sections = {
        "source": {"format": "parquet", "path": "log.parquet"},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
    }
    with running_on_cluster(tmp_path, cluster, standbys=0, **sections) as job:

        def train_and_check(name, workers):
            job.until("all are active", lambda: job.target.status().active_workers == workers)
            job.learn()
            assert len(job.check(job.target.create_snapshot(name)).positions) == 1
            job.learn()  # the next change interrupts training, not a pause

        train_and_check("started", 2)
        job.target.scale(workers=3)
        train_and_check("more", 3)
        for worker in ("worker-0", "worker-2"):
            kill(pid := pid_of("counts", worker))
            job.until("it has restarted", lambda w=worker, p=pid: pid_of("counts", w) != p)
            train_and_check(f"killed-{worker}", 3)
        for workers in (2, 1):
            job.target.scale(workers=workers)
            train_and_check(f"fewer-{workers}", workers)
        job.stop()
        job.check()
