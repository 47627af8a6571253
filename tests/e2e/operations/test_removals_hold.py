"""A deleted user, a withdrawn item and skipped records do not return, whichever routes lead to the next model.

Each later model reads its own copy of the event log's records, unless its route is the log itself. So only the route
under test can carry the removals.
"""

import shutil
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import count
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml

import trilith
from tests.cli.admin.commands import run as ps_admin
from tests.conditions import DEADLINE_S, until
from tests.e2e.serving import serving
from tests.more import extra_cases
from tests.ports import free_port
from tests.seeds import seed_of
from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError, TemporaryError
from trilith.cluster.admin.offline import OfflineStore
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.log.writer import LogWriter
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.model.fids import IDENTITY_MASK, value_identity
from trilith.ps.store.records.serving_record import ModelSource
from trilith.ps.store.resume import ResumeSpec
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system

DELETED = "gus"
WITHDRAWN = "i3"
# Only the bad records have this item.
POISON = "poison"
ITEMS = [f"i{number}" for number in range(6)]
START_S = 1_700_000_000
GOOD = range(200)
BAD = range(200, 260)
LATER = range(260, 320)
ALL_RECORDS = LATER.stop


def append(log, numbers):
    """Append records, which have the user under its present name and under two that a later job may use."""
    users = [DELETED if number % 5 == 0 else f"u{number % 7}" for number in numbers]
    columns = dict.fromkeys(["user", "user_id", "visitor"], users)
    columns["item"] = [POISON if number in BAD else ITEMS[number % 6] for number in numbers]
    columns["click"] = [
        int(user == DELETED or number % 4 == 0) for user, number in zip(users, numbers, strict=True)
    ]
    columns["event_ts_us"] = [(START_S + number) * 10**6 for number in numbers]
    writer = LogWriter(log, SystemClock())
    try:
        writer.append(pa.RecordBatch.from_pydict(columns))
    finally:
        writer.close()


def copy_records(log, copy):
    copy.mkdir(parents=True, exist_ok=True)
    for file in log.iterdir():
        if file.is_file():
            shutil.copy(file, copy)
    return copy


@dataclass(frozen=True)
class Job:
    """A job, with the name and the column of its feature of users."""

    name: str
    store: Path
    log: Path
    user: str = "user"
    column: str = "user"

    def write(self, **keys):
        user = {"name": self.user, "kind": "categorical", "column": self.column, "keep_names": True}
        job = {
            "job": self.name,
            "source": {"format": "log", "path": str(self.log)},
            "label": {"column": "click"},
            "features": [user, {"name": "item", "kind": "categorical"}],
            "model": {"kind": "fm", "dim": 2},
            "serve": {"listen": "127.0.0.1:0", "recommend": {"item": "item"}},
            "store": {"url": str(self.store)},
            "guard": "off",
            "status_page": "off",
        }
        file = self.store.with_name(f"{self.store.name}.yaml")
        file.write_text(yaml.safe_dump(job | keys))
        return file

    def train(self, epoch=None, **keys):
        plan = resolve_plan(load_job(self.write(**keys)))
        with LocalRun(plan, clock=SystemClock(), serve=False, resume_from=ResumeSpec(epoch)) as run:
            run.run(threading.Event())

    @contextmanager
    def served(self):
        with serving(resolve_plan(load_job(self.write()), follow=True)) as run:
            wait_for_training(run)
            yield run

    def checkpoints(self):
        return OfflineStore.open(str(self.store)).checkpoints()


@contextmanager
def frozen(job):
    address = f"127.0.0.1:{free_port()}"
    command = [sys.executable, "-m", "trilith", "serve", job.write(), "--frozen"]
    with subprocess.Popen([*command, "--listen", address]) as server:
        try:
            yield address
        finally:
            server.send_signal(signal.SIGINT)


def wait_for_training(run):
    def has_read_all():
        return ALL_RECORDS in run.target.status().shards[0].positions.values()

    until(has_read_all, "the job has read all records")


def check_server(addresses, job):
    context = {job.column: DELETED}
    with PredictClient(addresses, timeout_s=DEADLINE_S) as client:

        def has_the_items():
            with suppress(TemporaryError):
                return len(client.recommend(context, k=20).items) >= len(ITEMS) - 1
            return False

        until(has_the_items, "the server has the items")
        assert {*client.recommend(context, k=20).items} == {*ITEMS} - {WITHDRAWN}
        # Of two users and two items, the model must lack one each.
        unknown = [
            sum(client.predict({job.column: user}, [{"item": item}]).unknown_fids.values())
            for user, item in [("u1", "i1"), (DELETED, "i1"), ("u1", POISON)]
        ]
    assert [count > 0 for count in unknown] == [False, True, True]


def check_model(model, job):
    assert {*model.recommend({job.column: DELETED}, k=20).items} == {*ITEMS} - {WITHDRAWN}
    assert model.embeddings(job.user).num_rows == 7
    assert model.embeddings("item").num_rows == len(ITEMS)


class Walk:
    """A job that has made all three kinds of removal, and the routes to other models."""

    def __init__(self, folder, seed):
        print("seed", seed)
        self._folder = folder
        self._random = np.random.default_rng(seed)
        self._numbers = count()
        self._log = folder / "events" / "clicks"
        self.job = Job("first", folder / "first", self._log)

        # This challenger learns the user and the item, and reads the bad records only after it has been promoted.
        self._challenger = self._new_job()
        for records in (GOOD, BAD, LATER):
            append(self._log, records)
            copy_records(self._log, self._challenger.log)
            self.job.train()
            if records is GOOD:
                self._challenger.train()
        self._remove()

    def _choose(self, options):
        return options[self._random.integers(len(options))]

    def _new_job(self, *, may_rename=True):
        name = f"job{next(self._numbers)}"
        names = [("user", "user"), ("user", "user_id"), ("visitor", "visitor")]
        user, column = self._choose(names) if may_rename else (self.job.user, self.job.column)
        log = self._folder / f"{name}-events" / "clicks"
        if self._log.exists():
            copy_records(self._log, log)
        return Job(name, self._folder / name, log, user, column)

    def _remove(self):
        job = self.job
        good = max(c.epoch for c in job.checkpoints() if GOOD.stop in c.positions.values())
        begin, end = (
            datetime.fromtimestamp(START_S + n, UTC).isoformat() for n in (BAD.start, BAD.stop)
        )
        skip = self._choose(
            [("--skip", f"clicks:{BAD.start}-{BAD.stop}"), ("--skip-time", f"{begin}/{end}")]
        )

        def admin(*arguments):
            result = ps_admin(*arguments, "--yes", "-t", job.store)
            assert result.exit_code == 0, result.output

        is_offline = self._random.random() < 0.3
        with job.served() as run:
            steps = [
                lambda: admin("rollback", good, *skip),
                lambda: run.target.withdraw([WITHDRAWN]),
            ]
            if not is_offline:
                steps.append(lambda: admin("forget", "user", DELETED))
            self._random.shuffle(steps)
            for step in steps:
                step()
            wait_for_training(run)
        if is_offline:
            admin("forget", "user", DELETED)

    def take(self, route, **fixtures):
        print("route", route, "from", self.job)
        if route != "new_job_on_the_log":
            self.job = replace(self.job, log=copy_records(self._log, self._new_job().log))
        getattr(self, route)(**fixtures)
        check_model(trilith.load(self.job.write()), self.job)

    def restart(self):
        with self.job.served() as run:
            check_server(run.addresses, self.job)

    def start_from_an_epoch(self):
        """Try the oldest checkpoint, and some other. One that has trained on the bad records may be rejected."""
        epochs = [checkpoint.epoch for checkpoint in self.job.checkpoints()]
        for epoch in (self._choose(epochs), epochs[0]):
            with suppress(SpecError):
                self.job.train(epoch)
            check_model(trilith.load(self.job.write()), self.job)

    def init_from(self):
        resumes = self._random.random() < 0.5
        new = self._new_job(may_rename=not resumes)
        new.train(init_from={"store": str(self.job.store), "resume": resumes})
        self.job = new

    def new_job_on_the_log(self):
        self.job = replace(self._new_job(), log=self._log)
        self.job.train()

    def promotion(self):
        challenger = self._challenger
        file = challenger.write()
        source = ModelSource("", file.read_text(), file.name, str(file.parent))

        def is_promoted():
            with suppress(SpecError):
                return run.target.promote(challenger.name, max_behind_s=1e9)

        with self.job.served() as run:
            run.target.add_model(source, 0.0, new_columns=True)
            until(is_promoted, "the challenger is live")
            check_server(run.addresses, challenger)
        self.job = challenger
        challenger.train()

    def frozen_server(self):
        with frozen(self.job) as address:
            check_server(address, self.job)

    def export(self):
        copy = self._new_job().store
        newest = self.job.checkpoints()[-1].epoch
        tables = copy.with_name(f"{copy.name}-tables")
        for arguments in [(copy,), (tables, "--format", "parquet")]:
            result = ps_admin("export", newest, *arguments, "-t", self.job.store)
            assert result.exit_code == 0, result.output

        files = [file for file in tables.rglob("*.parquet") if "fid" in pq.read_schema(file).names]
        identities = {
            fid & IDENTITY_MASK for file in files for fid in pq.read_table(file)["fid"].to_pylist()
        }
        assert value_identity("u1") in identities
        assert not identities & {value_identity(DELETED), value_identity(POISON)}
        self.job = replace(self.job, store=copy)

    def save_and_load(self):
        folder = self._new_job().store
        trilith.load(self.job.write()).save(folder)
        check_model(trilith.load(folder), self.job)
        self.job = replace(self.job, store=folder / "store")
        self.init_from()

    def replace_on_a_cluster(self, cluster):
        from tests.cluster.fleet.ray.test_deploy import deployed, wait_until_serving
        from trilith.cluster.fleet.ray.shipping import JobText
        from trilith.job.opening.runtime import ProcessCounts

        address = f"127.0.0.1:{free_port()}"
        serve = {"listen": address, "recommend": {"item": "item"}}
        old = self.job
        new = replace(self._new_job(), name=old.name)
        for job in (old, new):
            text = JobText.read(job.write(serve=serve), spread=ProcessCounts(), serve=True)
            with deployed(cluster, text) as run:
                wait_until_serving(run)
                if job is old:
                    run.detach()
                else:
                    run.finish()
        self.job = new
        self.restart()


LOCAL_ROUTES = [
    "restart",
    "start_from_an_epoch",
    "init_from",
    "new_job_on_the_log",
    "promotion",
    "frozen_server",
    "export",
    "save_and_load",
]


@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 2, *extra_cases(range(3, 12))])
def test_nothing_returns_on_any_route(tmp_path, number):
    seed = seed_of(number)
    walk = Walk(tmp_path, seed)
    for route in np.random.default_rng(seed).permutation(LOCAL_ROUTES):
        walk.take(route)


@pytest.mark.slow
@pytest.mark.ray
def test_nothing_returns_if_a_route_replaces_the_job(tmp_path, cluster):
    seed = seed_of()
    walk = Walk(tmp_path, seed)
    before, after = np.random.default_rng(seed).choice(
        ["init_from", "promotion", "export"], 2, replace=False
    )
    walk.take(before)
    walk.take("replace_on_a_cluster", cluster=cluster)
    walk.take(after)
