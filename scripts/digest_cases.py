# ruff: noqa: INP001  # part of the command compare_digests
"""The jobs that compare_digests compares, and the code that runs each job with a given tree."""

from __future__ import annotations

import re
import shutil
import socket
import time
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from benchmarks.other_tree import DATA_VARIABLE, ChildError, Tree, data_folder, read_metrics

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from pathlib import Path

    from benchmarks.other_tree import Child

# What a run ended in, by name: its digest, and what is compared beside it.
End = dict[str, Any]

# Of an example. Enough for several windows of metrics, and for ids that come back.
EXAMPLE_POSITIONS = 5_000
# A job that is rolled back: how far the run before it came, and what is left out from then on.
GOOD_POSITIONS, LEFT_OUT = 4_000, "synthetic-0:6000-9000"
# The same of a job that stops on its way and goes on: between two batches, or they would be others.
STOP_POSITIONS = 24_000
# A job is changed once it has learned from so many examples; its stream has several times as many.
CHANGE_FROM = 12_000
START_S = 300.0
_POLL_S = 0.05
# Of what `trilith train --json` writes, all that does not depend on the time it took.
COMPARED = (
    *("digest", "examples", "auc", "log_loss", "normalized_entropy", "calibration", "click_rate"),
    *("event_ts_us", "quarantined_by_reason", "windows", "groups"),
)

JOB = """\
job: made-up
source: {{format: synthetic, records: {records}, users: 500, items: 200, user_life: 20s}}
features:
  - {{name: user, kind: categorical, column: user_id{user}}}
  - {{name: item, kind: categorical, column: item_id}}
  - {{name: tags, kind: multi_valued, column: item_tags, pooling: mean}}
  - {{name: position, kind: categorical}}
{numbers}model: {model}
tables:
  default:
    optimizer: {{kind: adagrad, learning_rate: 0.05}}
train: {{{train}, metrics: {{window: 5s, group_by: [device]}}}}
"""
NUMBERS = "  - {name: age, kind: numeric, column: user_age, mean: 38, scale: 12}\n"
STORE = """\
serve: {{sync_interval: 100ms}}
store: {{url: "{url}", commit_every: 100ms}}
admin: {{listen: "127.0.0.1:{port}"}}
"""
FM, LOGISTIC = "{kind: fm, dim: 4}", "{kind: logistic}"
DEEPFM = "{kind: deepfm, dim: 8, hidden: [32, 16]}"


@dataclass(frozen=True)
class Synthetic:
    """A job that needs no data. user: more keys of the feature whose ids come and go."""

    model: str = FM
    train: str = "batch_size: 256"
    user: str = ""
    records: int = 20_000

    def text(self) -> str:
        """The job file; Tree.write_job() spells its keys."""
        return JOB.format(
            records=self.records,
            user=f", {self.user}" if self.user else "",
            numbers="" if self.model == LOGISTIC else NUMBERS,
            model=self.model,
            train=self.train,
        )


# Its small batches take several seconds: long enough for an operator to come in the middle.
SLOW = Synthetic(DEEPFM, "batch_size: 16, shards: 2", "ttl: 20s, admission: {after: 2}", 80_000)
# Without admission: resharding merges the counts of filters, a little to the high side.
SLOW_UNFILTERED = replace(SLOW, user="ttl: 20s")
SYNTHETIC = {
    "ttl": Synthetic(user="ttl: 2s"),
    "admission-counting": Synthetic(user="admission: {after: 3}"),
    "admission-probability": Synthetic(user="admission: {probability: 0.3}"),
    "by-example": Synthetic(LOGISTIC, "batch_size: 256, grain: example", "ttl: 2s"),
    "shards": Synthetic(DEEPFM, "batch_size: 256, shards: 4"),
    "passes": Synthetic(train="batch_size: 256, shards: 2, passes: 2"),
    "undisturbed": SLOW,
    "undisturbed-3-shards": replace(SLOW_UNFILTERED, train="batch_size: 16, shards: 3"),
}


@dataclass(frozen=True)
class Case:
    """A job to run with each tree. end: runs it with a tree, in an empty folder, and says its end.

    as_in: the case that must end alike in the same tree, in all of COMPARED. skipped: why it cannot run.
    """

    name: str
    end: Callable[[Tree, Path], End]
    as_in: str | None = None
    skipped: str = ""


def cases(before: Tree) -> list[Case]:
    """All there are. before: whose examples are run, and who begins a store that the other resumes."""
    # A closed loop has no end, and trains on what its clients send.
    files = sorted(
        file
        for file in (before.root / "examples").glob("*.yaml")
        if not re.search(r"^join:", file.read_text(encoding="utf-8"), re.MULTILINE)
    )
    return [
        *(
            Case(f"examples/{file.name}", partial(_example, file=file), None, _lacks(file))
            for file in files
        ),
        *(Case(name, partial(_synthetic, job=job)) for name, job in SYNTHETIC.items()),
        Case("resumed", _resumed, "undisturbed"),
        Case("resumed-from-before", partial(_resumed, first=before), "undisturbed"),
        Case("reshard", _reshard, "undisturbed-3-shards"),
        Case("failover-store", partial(_failover, source="store"), "undisturbed"),
        Case("failover-standby", partial(_failover, source="standby"), "undisturbed"),
        Case("rollback", _rollback),
    ]


class StoredJob:
    """A made-up job with a store in a folder, which a tree trains and its ps-admin changes meanwhile."""

    def __init__(self, tree: Tree, folder: Path, job: Synthetic) -> None:
        self.store = str(folder / "store")
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self._port = int(free.getsockname()[1])
        self._tree = tree
        text = job.text() + STORE.format(url=self.store, port=self._port)
        self._file = tree.write_job(folder / "stored.yaml", text)

    def train(self, *options: str) -> End:
        """Train undisturbed, from where the store stands."""
        return self._ended(self._tree.train(self._file, "--digest", *options)[1])

    @contextmanager
    def paused_at(self, examples: int) -> Iterator[Running]:
        """Train as a process, paused once it has learned from so many examples. Raises ChildError."""
        out = self._file.with_suffix(".running.json")
        command = self._tree.train_arguments(self._file, out, "--digest")
        with self._tree.start(command, self._file.with_suffix(".log")) as child:
            job = Running(self._tree, f"127.0.0.1:{self._port}", child)
            self._wait_for_answers(job)
            while job.ask("status")["examples"] < examples:
                time.sleep(_POLL_S)
            job.ask("pause", "training")
            while "training" not in job.ask("status")["paused"]:
                time.sleep(_POLL_S)
            yield job
            job.ask("resume", "training")
            child.finish()
            job.end = self._ended(read_metrics(out))

    def _wait_for_answers(self, job: Running) -> None:
        """Until ps-admin is answered: the port is held for a while before that."""
        deadline_s = time.monotonic() + START_S
        while True:
            try:
                job.ask("status")
            except ChildError:
                if not job.runs or time.monotonic() > deadline_s:
                    raise
                time.sleep(_POLL_S)
            else:
                return

    def _ended(self, metrics: Mapping[str, Any]) -> End:
        return ended(metrics) | {"positions": self._tree.checkpoints(self.store)[-1]["positions"]}


class Running:
    """A job that runs. end: what it ended in, once it has."""

    def __init__(self, tree: Tree, address: str, child: Child) -> None:
        self.end: End = {}
        self._tree, self._address, self._child = tree, address, child

    @property
    def runs(self) -> bool:
        """Whether it has not ended."""
        return self._child.runs

    def ask(self, *arguments: str) -> dict[str, Any]:
        """What ps-admin answers. Raises ChildError, and where the job has ended already."""
        if not self._child.runs:
            raise ChildError(f"the job ended before it could be changed\n{self._child.said()}")
        return self._tree.ps_admin(self._address, *arguments)


def ended(metrics: Mapping[str, Any]) -> End:
    """What is compared of the figures of a run."""
    return {name: metrics[name] for name in COMPARED}


def _lacks(example: Path) -> str:
    """Why an example cannot run here; empty if it can."""
    text = example.read_text(encoding="utf-8")
    needs = re.search(rf"\$\{{{DATA_VARIABLE}\b[^}}]*\}}/(\S+)", text)
    if needs is None or (data_folder() / needs[1]).exists():
        return ""
    return f"{data_folder() / needs[1]} is missing; set {DATA_VARIABLE} to the data directory"


def _example(tree: Tree, folder: Path, *, file: Path) -> End:
    """A job file as it is, except for its length and the place of its store."""
    text = file.read_text(encoding="utf-8")
    job = tree.write_job(folder / file.name, text)
    for module in file.parent.glob(
        "*.py"
    ):  # an example may import a model from beside its job file
        shutil.copy(module, folder)
    shutil.copytree(file.parent / "data", folder / "data")
    options = ["--digest", "--max-examples", str(EXAMPLE_POSITIONS)]
    if re.search(r"^store:", text, re.MULTILINE):
        options += ["--store", str(folder / "store")]
    return ended(tree.train(job, *options)[1])


def _synthetic(tree: Tree, folder: Path, *, job: Synthetic) -> End:
    """A made-up job from its beginning to its end, without a store."""
    return ended(tree.train(tree.write_job(folder / "job.yaml", job.text()), "--digest")[1])


def _resumed(tree: Tree, folder: Path, *, first: Tree | None = None) -> End:
    """A run that stops on its way, and another that goes on from its store. first: who begins."""
    StoredJob(first or tree, folder, SLOW).train("--max-examples", str(STOP_POSITIONS))
    return StoredJob(tree, folder, SLOW).train()


def _reshard(tree: Tree, folder: Path) -> End:
    """From two shards to three in mid-stream."""
    with StoredJob(tree, folder, SLOW_UNFILTERED).paused_at(CHANGE_FROM) as job:
        report = job.ask("reshard", "--shards", "3", "--yes")
    return job.end | {"shards": report["shards_after"]}


def _failover(tree: Tree, folder: Path, *, source: str) -> End:
    """A shard replaced in mid-stream, by its standby or from the store."""
    train = f"{SLOW.train}, standbys: {int(source == 'standby')}"
    with StoredJob(tree, folder, replace(SLOW, train=train)).paused_at(CHANGE_FROM) as job:
        report = job.ask("failover", "1")
    return job.end | {"replaced by": report["source"]}


def _rollback(tree: Tree, folder: Path) -> End:
    """Back in mid-stream to where an earlier run ended, and on without a part of what came then."""
    stored = StoredJob(tree, folder, SLOW)
    stored.train("--max-examples", str(GOOD_POSITIONS))
    good = str(tree.checkpoints(stored.store)[-1]["epoch"])
    with stored.paused_at(CHANGE_FROM) as job:
        report = job.ask("rollback", good, "--skip", LEFT_OUT, "--yes")
    return job.end | {"back to": report["positions"], "left out": report["skips"]}
