"""The status of a job on Ray has the slices of all its workers."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.cluster.fleet.running import running_on_cluster

pytestmark = [pytest.mark.system, pytest.mark.ray, pytest.mark.timeout(600)]


@pytest.mark.slow
def test_the_recent_slices_have_the_examples_of_both_workers(tmp_path, cluster):
    rows = np.arange(4_000)
    columns = {"ts": 1_700_000_000 + rows // 10, "user_id": rows % 7, "item_id": rows % 127}
    log = pa.table(columns | {"click": rows % 2, "country": np.where(rows % 20, "de", "fr")})
    pq.write_table(log, tmp_path / "log.parquet")
    sections = {
        "source": {"format": "parquet", "path": "log.parquet"},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
        "train": {"metrics": {"window": "100s", "group_by": ["country"], "user": "user"}},
    }
    with running_on_cluster(tmp_path, cluster, standbys=0, **sections) as job:

        def slice_sizes():
            labels = job.target.status().labels
            return [
                (entry.value, entry.recent.examples) for label in labels for entry in label.slices
            ]

        def has_all_examples():
            return any(label.total.examples == 4_000 for label in job.target.status().labels)

        job.until("all examples are reported", has_all_examples)
        assert slice_sizes() == [("de", 1_900), ("fr", 100)]
        assert job.target.status().labels[0].recent.user_auc is not None
