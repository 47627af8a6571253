"""The reference that the tests of failures and operations compare with."""

from __future__ import annotations

import pytest

from tests.tables.jobs import tables_job
from tests.tables.loops import STEPS, all_rows, train
from trilith.tables.session import TableSession


@pytest.fixture(scope="session")
def undisturbed(tmp_path_factory):
    """The rows of a run on one shard without any failure, after each number of steps."""
    with (
        tables_job(tmp_path_factory.mktemp("undisturbed")) as job,
        TableSession(job.store) as session,
    ):
        rows = [all_rows(session)]
        for step in range(STEPS):
            train(session, step, step + 1)
            rows.append(all_rows(session))
    return rows
