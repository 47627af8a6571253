# ruff: noqa: INP001  # part of the command compare_digests
"""The jobs that compare_digests compares, and the code that runs each job with a given tree."""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
import sys
import time
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from digest_loops import LOOPS, Loop, record_loop

from benchmarks.other_tree import DATA_VARIABLE, ChildError, Tree, data_folder, read_metrics

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from benchmarks.other_tree import Child

# The results of a run by name: its digest, its metrics and its stream offsets.
End = dict[str, Any]

# Each example job trains on this many records, enough for several metrics windows and for repeated IDs.
EXAMPLE_POSITIONS = 5_000
# The rollback returns to this offset, and then skips this range.
GOOD_POSITIONS, LEFT_OUT = 4_000, "synthetic-0:6000-9000"
# A resumed job first stops at this offset. It must be a batch boundary, or the later batches would differ.
STOP_POSITIONS = 24_000
# ps-admin changes a job after this many examples, which is early in its stream.
CHANGE_FROM = 12_000
START_S = 300.0
_POLL_S = 0.05
# The results of `trilith train --json` that do not depend on timing.
COMPARED = (
    *("digest", "examples", "auc", "log_loss", "normalized_entropy", "calibration", "click_rate"),
    *("event_ts_us", "quarantined_by_reason", "windows", "groups"),
    *("catalog_updates", "retrieval_requests", "hr@10", "hr@10_popular", "retrieval_ndcg@10"),
)

JOB = """\
job: made-up
source: {{format: synthetic, records: {records}, users: 500, items: 200, user_life: 20s{source}}}
features:
  - {{name: user, kind: categorical, column: user_id{user}}}
  - {{name: item, kind: categorical, column: item_id}}
  - {{name: tags, kind: multi_valued, column: item_tags, pooling: mean}}
  - {{name: position, kind: categorical}}
{numbers}model: {model}
{sections}
train: {{{train}, metrics: {{window: 5s, group_by: [device]{metrics}}}}}
"""
NUMBERS = "  - {name: age, kind: numeric, column: user_age, mean: 38, scale: 12}\n"
STORE = """\
serve: {{sync_interval: 100ms}}
store: {{url: "{url}", commit_every: 100ms}}
admin: {{listen: "127.0.0.1:{port}"}}
"""
FM, LOGISTIC = "{kind: fm, dim: 4}", "{kind: logistic}"
DEEPFM = "{kind: deepfm, dim: 8, hidden: [32, 16]}"
DCN = "{kind: dcn, dim: 4, hidden: [8]}"
ADAGRAD = "tables: {default: {optimizer: {kind: adagrad, learning_rate: 0.05}}}\n"
STATISTICS = "statistics: auto\n"
CALIBRATION = "calibration: {by: position, values: [1, 2]}\n"
DELAY = "label: {column: click, delay: 2s}\n"
SAMPLED = "negatives: {keep: 0.7}\n"
WEIGHTED = "weight: {column: user_segment}\n"
REGRESSION = "label: {column: user_segment, loss: squared}\n"
LABELS = "labels: [{column: click}, {column: user_segment, loss: poisson}]\n"


@dataclass(frozen=True)
class Synthetic:
    """A job on synthetic data. `user` adds keys to the user feature, and `sections` adds keys to the job."""

    model: str = FM
    train: str = "batch_size: 256"
    user: str = ""
    records: int = 20_000
    sections: str = ADAGRAD
    has_slates: bool = False

    def text(self) -> str:
        """Return the job file, for Tree.write_job()."""
        return JOB.format(
            records=self.records,
            user=f", {self.user}" if self.user else "",
            numbers="" if self.model == LOGISTIC else NUMBERS,
            model=self.model,
            train=self.train,
            sections=self.sections,
            # At this rate, four consecutive records share a timestamp.
            source=", records_per_s: 4000000" if self.has_slates else "",
            metrics=", impression: event_ts_us" if self.has_slates else "",
        )


# Small batches make this job run for several seconds, so that ps-admin can interrupt it.
SLOW = Synthetic(DEEPFM, "batch_size: 16, shards: 2", "ttl: 20s, admission: {after: 2}", 80_000)
# The resharded job has no admission filter, because merged filters overestimate counts.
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


def _short_jobs(
    name: str,
    model: str,
    sections: str,
    *,
    has_slates: bool = False,
    grains: tuple[str, ...] = ("example", "batch"),
) -> dict[str, Synthetic]:
    """Return a job for each grain. The jobs are just long enough for a stacked regression to use stumps."""
    job = Synthetic(model, records=4_000, sections=sections, has_slates=has_slates)
    return {
        f"{name}-{grain}": replace(job, train=f"batch_size: 256, grain: {grain}")
        for grain in grains
    }


# These jobs cover the stages before and after the model, with the default optimizers.
STAGED = {
    **_short_jobs("stacked-fm", FM, STATISTICS),
    **_short_jobs("stacked-deepfm", DEEPFM, STATISTICS),
    **_short_jobs("stacked-dcn", DCN, STATISTICS, grains=("batch",)),
    **_short_jobs("slates", DEEPFM, STATISTICS, has_slates=True),
    **_short_jobs("calibrated", LOGISTIC, CALIBRATION),
    **_short_jobs("weighted", FM, STATISTICS + CALIBRATION + WEIGHTED),
    **_short_jobs("delayed-fm", FM, STATISTICS + DELAY),
    **_short_jobs("delayed-deepfm", DEEPFM, STATISTICS + CALIBRATION + SAMPLED + DELAY),
    **_short_jobs("regression", DEEPFM, REGRESSION),
    **_short_jobs("labels", DEEPFM, LABELS, grains=("batch",)),
    **_short_jobs("labels-statistics", DEEPFM, LABELS + STATISTICS, grains=("batch",)),
}
# Each of these jobs trains on top of a DeepFM that has the same sections.
OVER_BASE = {
    **_short_jobs("base", FM, SAMPLED),
    **_short_jobs("base-statistics", FM, STATISTICS),
}


@dataclass(frozen=True)
class Case:
    """A job to run with each tree.

    end: Runs the job with a tree in an empty folder, and returns its results.
    as_in: Another case that must give the same results in the same tree.
    skipped: The reason why the job cannot run, if any.
    """

    name: str
    end: Callable[[Tree, Path], End]
    as_in: str | None = None
    skipped: str = ""


def cases(before: Tree) -> list[Case]:
    """Return all cases. The tree `before` provides the example jobs and the stores that both trees read."""
    # An example with a closed loop trains only on what its clients send, so LOOPS covers these jobs.
    files = sorted(
        file
        for file in (before.root / "examples").glob("*.yaml")
        if not re.search(r"^join:", file.read_text(encoding="utf-8"), re.MULTILINE)
    )
    return [
        *(
            Case(f"examples/{file.name}", partial(_example, file=file), None, _skip_reason(file))
            for file in files
        ),
        *(Case(name, partial(_synthetic, job=job)) for name, job in (SYNTHETIC | STAGED).items()),
        *(
            Case(name, partial(_run_on_base_model, job=job, first=before))
            for name, job in OVER_BASE.items()
        ),
        *(
            Case(name, partial(_run_recorded_loop, loop=loop, first=before))
            for name, loop in LOOPS.items()
        ),
        Case("resumed", _run_resumed, "undisturbed"),
        Case("resumed-from-before", partial(_run_resumed, first=before), "undisturbed"),
        Case("reshard", _reshard, "undisturbed-3-shards"),
        Case("failover-store", partial(_failover, source="store"), "undisturbed"),
        Case("failover-standby", partial(_failover, source="standby"), "undisturbed"),
        Case("rollback", _rollback),
    ]


class StoredJob:
    """A synthetic job with a checkpoint store. ps-admin can change the job while it trains."""

    def __init__(self, tree: Tree, folder: Path, job: Synthetic) -> None:
        self.store = str(folder / "store")
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self._port = int(free.getsockname()[1])
        self._tree = tree
        text = job.text() + STORE.format(url=self.store, port=self._port)
        self._file = tree.write_job(folder / "stored.yaml", text)

    def train(self, *options: str) -> End:
        """Train without interruption, starting at the last checkpoint."""
        return self._ended(self._tree.train(self._file, "--digest", *options)[1])

    @contextmanager
    def paused_at(self, examples: int) -> Iterator[Running]:
        """Start training, and pause it after at least this many examples. Raises ChildError."""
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
        """Wait until the admin service responds, which is some time after its port opens."""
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
        return compared_metrics(metrics) | {
            "positions": self._tree.checkpoints(self.store)[-1]["positions"]
        }


class Running:
    """A running job. `end` holds its results once it has finished."""

    def __init__(self, tree: Tree, address: str, child: Child) -> None:
        self.end: End = {}
        self._tree, self._address, self._child = tree, address, child

    @property
    def runs(self) -> bool:
        """Whether the job is still running."""
        return self._child.runs

    def ask(self, *arguments: str) -> dict[str, Any]:
        """Run ps-admin and return its output. Raises ChildError if it fails or the job has ended."""
        if not self._child.runs:
            raise ChildError(f"the job ended before it could be changed\n{self._child.said()}")
        return self._tree.ps_admin(self._address, *arguments)


def compared_metrics(metrics: Mapping[str, Any]) -> End:
    """Select the metrics that are compared."""
    return {name: metrics[name] for name in COMPARED if name in metrics}


def _skip_reason(example: Path) -> str:
    """Return the reason why an example cannot run here, or an empty string."""
    text = example.read_text(encoding="utf-8")
    needs = re.search(rf"\$\{{{DATA_VARIABLE}\b[^}}]*\}}/(\S+)", text)
    if needs is None or (data_folder() / needs[1]).exists():
        return ""
    return f"{data_folder() / needs[1]} is missing; set {DATA_VARIABLE} to the data directory"


def _example(tree: Tree, folder: Path, *, file: Path) -> End:
    """Run the start of an example job, with a temporary store."""
    text = file.read_text(encoding="utf-8")
    job = tree.write_job(folder / file.name, text)
    # An example may import a model from its own directory.
    for module in file.parent.glob("*.py"):
        shutil.copy(module, folder)
    shutil.copytree(file.parent / "data", folder / "data")
    if generator := re.search(r"^#\s+python examples/(\S+\.py) &&", text, re.MULTILINE):
        subprocess.run([sys.executable, folder / generator[1]], check=True)  # noqa: S603  # our own script
    options = ["--digest", "--max-examples", str(EXAMPLE_POSITIONS)]
    if re.search(r"^store:", text, re.MULTILINE):
        options += ["--store", str(folder / "store")]
    return compared_metrics(tree.train(job, *options)[1])


def _synthetic(tree: Tree, folder: Path, *, job: Synthetic) -> End:
    """Run a whole synthetic job without a store."""
    return compared_metrics(
        tree.train(tree.write_job(folder / "job.yaml", job.text()), "--digest")[1]
    )


def _run_on_base_model(tree: Tree, folder: Path, *, job: Synthetic, first: Tree) -> End:
    """Run a job on top of a base model that the tree `first` has trained."""
    base = f'base: {{job: "{_base_folder(first, job.sections).name}/stored.yaml"}}\n'
    return _synthetic(tree, folder, job=replace(job, sections=job.sections + base))


@cache
def _base_folder(tree: Tree, sections: str) -> TemporaryDirectory[str]:
    """Train a base model once for both trees, because digests include the time of its snapshot."""
    folder = TemporaryDirectory(prefix="trilith-base-")
    stored = StoredJob(tree, Path(folder.name), Synthetic(DEEPFM, records=3_000, sections=sections))
    stored.train()
    tree.ps_admin(stored.store, "snapshot", "create")
    return folder


def _run_recorded_loop(tree: Tree, folder: Path, *, loop: Loop, first: Tree) -> End:
    """Train on the examples that a closed loop of the tree `first` has joined."""
    shutil.copytree(Path(record_loop(first, loop).name, "events"), folder / "events")
    job = tree.write_job(folder / "job.yaml", loop.text())
    return compared_metrics(tree.train(job, "--digest")[1])


def _run_resumed(tree: Tree, folder: Path, *, first: Tree | None = None) -> End:
    """Stop a job in mid-stream and resume it. The tree `first`, if given, runs the first part."""
    StoredJob(first or tree, folder, SLOW).train("--max-examples", str(STOP_POSITIONS))
    return StoredJob(tree, folder, SLOW).train()


def _reshard(tree: Tree, folder: Path) -> End:
    """Reshard from two shards to three in mid-stream."""
    with StoredJob(tree, folder, SLOW_UNFILTERED).paused_at(CHANGE_FROM) as job:
        report = job.ask("reshard", "--shards", "3", "--yes")
    return job.end | {"shards": report["shards_after"]}


def _failover(tree: Tree, folder: Path, *, source: str) -> End:
    """Replace a shard in mid-stream, from its standby or from the store."""
    train = f"{SLOW.train}, standbys: {int(source == 'standby')}"
    with StoredJob(tree, folder, replace(SLOW, train=train)).paused_at(CHANGE_FROM) as job:
        report = job.ask("failover", "1")
    return job.end | {"replaced by": report["source"]}


def _rollback(tree: Tree, folder: Path) -> End:
    """Roll back in mid-stream to the end of an earlier run, and skip a range of the later records."""
    stored = StoredJob(tree, folder, SLOW)
    stored.train("--max-examples", str(GOOD_POSITIONS))
    good = str(tree.checkpoints(stored.store)[-1]["epoch"])
    with stored.paused_at(CHANGE_FROM) as job:
        report = job.ask("rollback", good, "--skip", LEFT_OUT, "--yes")
    return job.end | {"back to": report["positions"], "left out": report["skips"]}
