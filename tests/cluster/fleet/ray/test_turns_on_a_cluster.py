"""Workers that take turns at one file on Ray count every record once, through kills and scaling."""

import json
from contextlib import suppress

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.cluster.fleet.counting import counts, newest
from tests.cluster.fleet.running import running_on_cluster
from tests.faults.cluster.counting import JOB
from tests.faults.cluster.machines import hang, kill, pid_of, wake
from tests.faults.cluster.sight import Sight
from trilith.cluster.admin.errors import AdminError
from trilith.worker.accounting.state import read_worker_state

pytestmark = [pytest.mark.system, pytest.mark.ray, pytest.mark.more, pytest.mark.timeout(600)]
# Resting workers cannot finish this many before the timeout.
RECORDS = 12_000_000
# Resting workers need over ten seconds for the history. Each part has every user and item equally often.
HISTORY, LIVE, IDS = 150_000, 1_000, 100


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


def records_between(begin, end):
    rows = np.arange(begin, end)
    ids = {"user_id": rows % IDS, "item_id": rows % IDS}
    return pa.table({"ts": 1_700_000_000 + rows // 100, **ids, "click": rows % 2})


def test_count_survives_kills_of_the_coordinator_around_the_end_of_history(tmp_path, cluster):
    def send(begin):
        records = records_between(begin, begin + LIVE).to_pylist()
        with (tmp_path / "live.jsonl").open("a") as file:
            file.write("".join(f"{json.dumps(record)}\n" for record in records))

    pq.write_table(records_between(0, HISTORY), tmp_path / "history.parquet")
    send(HISTORY)
    until = str(np.datetime64(1_700_000_000 + HISTORY // 100, "s"))
    sections = {
        "job": JOB,
        "stages": {"history": {"format": "parquet", "path": "history.parquet"}, "until": until},
        "source": {"format": "jsonl", "path": "live.jsonl", "follow": True},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
    }
    sight, total = Sight(standbys=0), HISTORY + 2 * LIVE
    with running_on_cluster(tmp_path, cluster, replicas=0, standbys=0, **sections) as job:

        def wait_for_status(what, holds):
            def is_reported():
                with suppress(AdminError):
                    return holds(job.target.status())

            job.until(what, is_reported)

        def applied():
            return min((sum(at.values()) for at in sight.positions()), default=0)

        def suspend_coordinator():
            """Stop the coordinator, so that it misses the reports until it is killed."""
            hang(pid := job.target.status().pid)
            return pid

        def replace_coordinator(pid):
            kill(pid)
            wait_for_status("a successor responds", lambda status: status.pid != pid)

        workers = [pid_of(JOB, f"worker-{number}") for number in range(2)]
        wait_for_status("turns", lambda status: status.active_workers == 2 and status.examples)
        pid, before = suspend_coordinator(), applied()
        job.until("reports are missed", lambda: applied() > before + 1_000)
        for worker in workers:  # or they could finish the history during the takeover
            hang(worker)
        replace_coordinator(pid)  # before the end
        for worker in workers:
            wake(worker)
        wait_for_status("turns again", lambda status: status.active_workers == 2)
        job.target.create_snapshot("resumed")  # both workers have their new assignments afterward
        job.learn()

        pid = suspend_coordinator()
        assert applied() < HISTORY
        job.until("the history ends", lambda: applied() == HISTORY)
        replace_coordinator(pid)  # at the end
        wait_for_status("the live stream", lambda status: status.examples == HISTORY + LIVE)

        pid = suspend_coordinator()
        send(HISTORY + LIVE)
        job.until("all records are applied", lambda: applied() == total)
        replace_coordinator(pid)  # after the end
        wait_for_status("all are counted", lambda status: status.examples == total)
        job.stop()
        manifest = newest(tmp_path)
        assert [*counts(tmp_path, job.plan, manifest).values()] == [total // IDS] * 2 * IDS
        assert read_worker_state(manifest).examples == total
