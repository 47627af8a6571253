"""Only new examples count for admission and renew a TTL, on every path by which a table trains."""

import numpy as np
import pytest

from trilith.ps.admission import AdmitAfter, AdmitWithProbability
from trilith.ps.client import RoutingClient
from trilith.ps.messages import HAS_ROW, Push, RowGradients
from trilith.ps.optimizers import Sgd
from trilith.ps.shard.buckets import specs_by_shard
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import SlotPolicy, Table, TableSpec

PLAIN, EXPIRING, COUNTED, DRAWN = FIDS = np.array([slot << 48 for slot in range(4)], np.uint64)
SPEC = TableSpec(
    "t",
    1,
    Sgd(learning_rate=1.0),
    slots=(
        SlotPolicy(1, ttl_s=100),
        SlotPolicy(2, admission=AdmitAfter(3)),
        SlotPolicy(3, admission=AdmitWithProbability(1 - 1e-9)),
    ),
)


def gradients(occurrences):
    """Return gradients of five examples for each ID, of which `occurrences` are new."""
    counts = np.full(4, 5, np.uint32)
    new_counts = np.full(4, occurrences, np.uint32)
    return RowGradients(FIDS, np.ones((4, 1), np.float32), counts, occurrences=new_counts)


def test_repeats_create_rows_only_for_features_without_admission_and_ttl():
    table = Table(SPEC)
    table.push(gradients(0), now_s=10)
    assert table.contains(FIDS).tolist() == [True, False, False, False]
    assert table.admission.estimate_count(int(COUNTED)) == 0
    assert table.counter().occurrences_refused == 0


def test_admission_counts_only_the_new_part_of_a_sum():
    table = Table(SPEC)
    table.push(gradients(2), now_s=10)
    assert table.contains(FIDS).tolist() == [True, True, False, True]
    table.push(gradients(1), now_s=10)
    assert table.contains(FIDS).all()


@pytest.mark.parametrize("method", [Table.push, Table.update])
def test_repeats_train_a_row_without_renewing_it(method):
    table = Table(SPEC)
    table.push(gradients(5), now_s=10)
    method(table, gradients(0), now_s=90)
    row = table.inspect(int(EXPIRING))
    assert (row.weights.tolist(), row.last_seen_s) == ([-2.0], 10)

    method(table, gradients(0), now_s=111)
    assert table.contains(FIDS).tolist() == [True, False, True, True]


def test_several_shards_report_which_ids_have_rows():
    client = RoutingClient([*map(Shard, specs_by_shard(ShardSpec("m", (SPEC,)), 2))])
    client.push(Push((Span("p", 0, 1),), 10**7, rows={"t": gradients(1)}))
    has_row = client.pull({"t" + HAS_ROW: FIDS})["t" + HAS_ROW]
    assert has_row.tolist() == [[1], [1], [0], [1]]
