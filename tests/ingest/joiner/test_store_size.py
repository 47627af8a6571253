"""The joiner's state takes as much address space as its data needs."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from typing import TYPE_CHECKING

import pytest

from tests.ingest.joiner.reference import examples_in, expected
from tests.ingest.joiner.streams import ListSink, streams
from tests.ingest.joiner.test_process import SPECS, plan_for, run
from trilith.ingest.joiner import database, store

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system

# Opens a state with 100 MiB of address space to spare, then leaves too little for its map to grow.
LIMITED = """
import resource, sys
from pathlib import Path
import psutil
from trilith.ingest.errors import JoinStoreError
from trilith.ingest.joiner import store

def limit(spare_mib):
    size = psutil.Process().memory_info().vms + (spare_mib << 20)
    resource.setrlimit(resource.RLIMIT_AS, (size, resource.RLIM_INFINITY))

def commit(sequence, examples):
    opened.commit(store.JoinState(sequence=sequence), store.PendingChanges(), examples, newest=0, full=(), oldest_us=0)

store._serialize_rows, too_large = bytes, bytes(65 << 20)
limit(100)
opened = store.JoinStore(Path(sys.argv[1]))
print(opened.state().sequence)
commit(2, b"small")
limit(32)
try:
    commit(3, too_large)
except JoinStoreError as error:
    print(error)
opened.close()
"""


def test_lmdb_map_grows_during_commits_without_losing_examples(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database, "_FIRST_MAP_BYTES", 1 << 13)
    sink = ListSink()
    run(plan_for(tmp_path, 1, SPECS[0], sink))
    assert examples_in(SPECS[0], sink.batches) == expected(SPECS[0], *streams(1))
    assert (tmp_path / "data.mdb").stat().st_size > 1 << 15


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces RLIMIT_AS")
def test_state_with_a_terabyte_lmdb_map_opens_in_limited_address_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Earlier releases recorded this size in the file.
    monkeypatch.setattr(database, "_FIRST_MAP_BYTES", 1 << 40)
    with closing(store.JoinStore(tmp_path)) as old:
        state = store.JoinState(sequence=1)
        old.commit(state, store.PendingChanges(), None, newest=0, full=(), oldest_us=0)
    printed = subprocess.check_output([sys.executable, "-c", LIMITED, tmp_path], text=True)
    assert printed.startswith("1\n")
    assert "does not fit into the address space" in printed
    assert store.read_saved_state(tmp_path).sequence == 2
