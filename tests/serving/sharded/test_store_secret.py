"""A frozen part returns rows only to callers that can read its store."""

from __future__ import annotations

import secrets
import shutil
from contextlib import closing
from functools import partial

import numpy as np
import pytest

import trilith
from tests.e2e.jobs import write_job
from trilith.base.clock import ManualClock, SystemClock
from trilith.base.errors import FileMissingError
from trilith.base.rpc.tokens import ClientToken, TokenSource
from trilith.cluster.admin.offline.store import OfflineStore
from trilith.job import load_job
from trilith.job.opening.checkpoint import open_checkpoint
from trilith.job.planner import resolve_job_config
from trilith.ps.store.inventory import manifest_file_names
from trilith.serving.config import ServingConfig
from trilith.serving.errors import PartMismatchError
from trilith.serving.sharded.part import Part
from trilith.serving.sharded.part_client import PartClient
from trilith.serving.sharded.rows_service import RowsServer
from trilith.serving.sharded.store_secret import StoreSecret
from trilith.serving.sharded.version_rules import OneVersion

pytestmark = pytest.mark.system

PART = Part(1, 1)
TOKEN = secrets.token_hex()


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    file = write_job(tmp_path_factory.mktemp("trained"), store={"url": "store"})
    trilith.Job(file).train()
    return file


@pytest.fixture
def store(job, tmp_path):
    return OfflineStore.open(str(shutil.copytree(job.parent / "store", tmp_path / "store")))


@pytest.fixture(scope="module")
def read_rows(job):
    """A function that reads a row from a part, with a valid token and the given secrets of both ends."""
    plan = resolve_job_config(load_job(job))
    replica = open_checkpoint(plan, plan.store_url, None, print).read_replica(SystemClock())
    rule = OneVersion(replica.version())
    config = ServingConfig(tokens=(TokenSource(TOKEN),))

    def read(part_secret, caller_secret):
        with RowsServer(replica, PART, config, part_secret) as server:
            client = PartClient(
                PART,
                [server.target],
                rule,
                token=ClientToken(TOKEN),
                secret=caller_secret,
                timeout_s=60,
            )
            with closing(client):
                fids = {"default": np.ones(1, np.uint64)}
                return client.finish_read(client.begin_read(fids)).tables

    return read


def secret_of(store, clock=None):
    choose = partial(store.manifest, None)
    return StoreSecret(store.location, choose(), choose, clock or ManualClock())


def erase_a_user(job, store):
    user = trilith.load(job).embeddings("user")["id"][0].as_py()
    store.forget("user", [str(user)])


def test_a_clients_token_is_not_enough(store, read_rows):
    assert read_rows(secret_of(store), secret_of(store))
    with pytest.raises(PartMismatchError, match="other checkpoint files"):
        read_rows(secret_of(store), None)


def test_a_part_admits_a_caller_that_has_started_after_an_erasure(job, store, read_rows):
    earlier = secret_of(store)
    erase_a_user(job, store)
    later = secret_of(store)

    assert earlier.values != later.values
    assert read_rows(earlier, later)


def test_a_caller_recovers_if_a_part_has_started_after_an_erasure(job, store, read_rows):
    earlier = secret_of(store)
    erase_a_user(job, store)
    later = secret_of(store)

    with pytest.raises(PartMismatchError, match="other checkpoint files"):
        read_rows(later, earlier)
    assert read_rows(later, earlier)


def test_a_checkpoint_without_its_files_gives_no_secret(store, tmp_path):
    manifest = store.manifest(None)
    secret = StoreSecret(store.location, manifest, lambda: manifest, ManualClock())
    for name in manifest_file_names(manifest):
        (tmp_path / "store" / name).unlink()

    secret.refresh()
    assert len(secret.values) == 1
    with pytest.raises(FileMissingError):
        StoreSecret(store.location, manifest, lambda: manifest, ManualClock())


def test_wrong_secrets_rarely_cause_a_read_of_the_store(store):
    clock = ManualClock()
    manifest = store.manifest(None)
    reads = []
    secret = StoreSecret(store.location, manifest, lambda: reads.append(1) or manifest, clock)

    assert not any(secret.admits(offered) for offered in ([], [b""], [bytes(32)]))
    assert len(reads) == 1

    clock.advance_s(60)
    assert not secret.admits([])
    assert len(reads) == 2
