"""A job of tables alone for the tests of embeddings on shards and replicas."""

from __future__ import annotations

import pytest

from tests.tables.jobs import tables_job
from trilith.tables.session import TableSession


@pytest.fixture(scope="module")
def job_and_first_mark(tmp_path_factory):
    from tests.torch.shard_loops import job_options

    with tables_job(tmp_path_factory.mktemp("job"), shards=2, **job_options()) as job:
        with TableSession(job.store) as session:
            mark = session.mark()
        yield job, mark


@pytest.fixture
def untrained_job(job_and_first_mark):
    """The job of tests/torch/shard_loops.py on two shards, with empty tables."""
    job, mark = job_and_first_mark
    with TableSession(job.store) as session:
        session.restore(mark, force=True)
    return job
