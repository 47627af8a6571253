"""Write the archive of a release, using that release's code: python -m tests.released.make COMMIT.

README.md has the full procedure. An archive that has been committed is never made again.
"""

from __future__ import annotations

import csv
import getpass
import json
import pickle
import pkgutil
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import chdir, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from tests.released import exchanges, feed, jobs, loops, models
from tests.released.jobs import LEARNED, RELEASES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

HERE = Path(__file__).parent
# The first run of a command compiles kernels, which takes minutes.
_TIMEOUT_S = 900.0
# Leases record the host name, so every process of the release gets this one.
_HOST = "release-host"
# Definitions and pickles record a folder. They get this one, as if they came from another machine.
_FOLDER = Path("/release-folder")
_LAUNCHER = f"""
import socket, sys
from importlib.metadata import entry_points
socket.gethostname = lambda: {_HOST!r}
del sys.argv[0]
sys.exit(entry_points(group="console_scripts")[sys.argv[0]].load()())
"""


def run(folder: Path, *command: object) -> str:
    """Run a command of the release, which must succeed, and return its output."""
    given = [sys.executable, "-c", _LAUNCHER, *map(str, command)]
    return subprocess.check_output(given, cwd=folder, text=True, timeout=_TIMEOUT_S)


def free_address() -> str:
    """Return a loopback address that is not in use."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


@contextmanager
def served(folder: Path, job: str, *options: str) -> Iterator[Callable[[Callable[[], Any]], Any]]:
    """Serve a job. Yield a function that retries a call until it returns a true value, and returns that value."""
    command = [sys.executable, "-c", _LAUNCHER, "trilith", "serve", job, "--quiet", *options]
    deadline_s = time.monotonic() + _TIMEOUT_S

    def retry(call: Callable[[], Any]) -> Any:
        while server.poll() is None and time.monotonic() < deadline_s:
            with suppress(subprocess.CalledProcessError, ConnectionError):
                if result := call():
                    return result
            time.sleep(0.5)
        raise ChildProcessError(f"the server of {job} exited, or did not respond in time")

    with subprocess.Popen(command, cwd=folder) as server:
        try:
            yield retry
        finally:
            server.terminate()
            try:
                server.wait(_TIMEOUT_S)
            finally:
                server.kill()


def train(folder: Path, job: str, *options: str) -> dict[str, Any]:
    """Train a job to the end of its source, and return the JSON report."""
    out = folder / "out.json"
    run(folder, "trilith", "train", job, "--quiet", "--json", out, *options)
    report: dict[str, Any] = json.loads(out.read_text())
    out.unlink()
    return report


def score(folder: Path, job: str, requests: str) -> list[float]:
    """Return the probabilities that trilith score gives to a file of requests."""
    run(folder, "trilith", "score", job, requests, "--out", "scores.csv")
    return take_probabilities(folder / "scores.csv")


def take_probabilities(file: Path) -> list[float]:
    """Return the probabilities in a CSV file, and delete the file."""
    rows = csv.DictReader(file.read_text().splitlines())
    file.unlink()
    return [float(row["probability"]) for row in rows]


@contextmanager
def copy_of(folder: Path) -> Iterator[Path]:
    """Yield a temporary copy of a folder."""
    with tempfile.TemporaryDirectory() as name:
        yield shutil.copytree(folder, Path(name) / "copy")


def make_store(folder: Path, name: str) -> dict[str, Any]:
    """Train a job on the first records, and return its metrics and its scores for ask.jsonl."""
    address, file = free_address(), f"{name}.yaml"
    job = jobs.store_job(name, address)
    (folder / file).write_text(json.dumps(job))
    if name == "torch":
        (folder / "released_ranker.py").write_text(jobs.RANKER)
    source = folder / job["source"]["path"]
    lines = [f"{line}\n" for line in jobs.source_lines(source.name)]
    for upto in (LEARNED // 4, LEARNED // 2, LEARNED):  # Each run writes a checkpoint.
        source.write_text("".join(lines[: 1 + upto]))
        report = train(folder, file, "--digest")
    expected = {key: report[key] for key in ("examples", "rows", "digest", "auc", "log_loss")}
    with served(folder, file) as retry:
        predict = ("trilith", "predict", "-c", "ask.jsonl", "-t", address, "--json")
        response = json.loads(retry(lambda: run(folder, *predict)))
        if name == "logistic":
            run(folder, "ps-admin", "snapshot", "create", "launch", "-t", job["store"]["url"])
    source.write_text("".join(lines))
    return {**expected, "probabilities": response["probabilities"]}


def make_loop(folder: Path) -> dict[str, Any]:
    """Append an hour of events to a log, join them and train. The latest impressions still wait for clicks."""
    import pyarrow as pa

    from trilith.base.clock import SystemClock
    from trilith.ingest.joiner.process import JoinerProcess
    from trilith.ingest.log.streams import LogStreams
    from trilith.job import load_job
    from trilith.job.opening.join import open_join

    (folder / "loop.yaml").write_text(json.dumps(loops.LOOP))
    with LogStreams(folder / "events", SystemClock()) as streams:
        for name, records in loops.events_between(0, 60).items():
            streams.stream(name).append(pa.RecordBatch.from_pylist(records))
    stop = threading.Event()
    with open_join(load_job(folder / "loop.yaml")) as plan, JoinerProcess(plan) as joiner:
        joiner.run(stop, lambda: joiner.waiting_count in range(1, 15) and stop.set())
        waiting = joiner.waiting_count
    return {"examples": train(folder, "loop.yaml")["examples"], "waiting": waiting}


def make_stateful_loop(folder: Path) -> dict[str, Any]:
    """Serve an hour of traffic in a closed loop with statistics and a history, and stop with windows still open."""
    import trilith

    (folder / "loop.yaml").write_text(json.dumps(loops.STATEFUL_LOOP))
    with trilith.Job(folder / "loop.yaml").serve() as loop:
        loops.send_traffic(loop, 0, 30)
        loop.wait_for(examples=19, timeout_s=_TIMEOUT_S)
        # Let the server sync, so that the later impressions are logged with counts and histories.
        time.sleep(5)
        loops.send_traffic(loop, 30, 60)
        # The last event is at minute 59, so the 10-minute windows of minutes 0 to 48 have closed.
        examples = loop.wait_for(examples=49, timeout_s=_TIMEOUT_S).examples
    requests = [{"user": n % loops.USERS, "item": n} for n in range(loops.ITEMS)]
    (folder / "ask-loop.jsonl").write_text(
        "".join(json.dumps(request) + "\n" for request in requests)
    )
    return {"examples": examples, "probabilities": score(folder, "loop.yaml", "ask-loop.jsonl")}


def make_delayed(folder: Path) -> dict[str, Any]:
    """Stop a replay while labels wait. A copy then resumes, and reports the predictions that were served for them."""
    job = "delayed.yaml"
    (folder / job).write_text(json.dumps(jobs.store_job("delayed", "127.0.0.1:0")))
    shutil.copy(jobs.RECORDS, folder)
    report = train(folder, job, "--max-examples", str(LEARNED))
    with copy_of(folder) as copy:
        train(copy, job, "--predictions", "served.csv")
        waiting = take_probabilities(copy / "served.csv")[: LEARNED - report["examples"]]
    expected = {key: report[key] for key in ("examples", "log_loss")}
    return {**expected, "waiting": waiting, "probabilities": score(folder, job, "ask.jsonl")}


def make_models(folder: Path, records: list[dict[str, Any]]) -> dict[str, Any]:
    """Save and pickle each Model. Return its results at that point and after further training."""
    import trilith

    expected, module = {}, folder / "released_features.py"
    module.write_text(models.FEATURES_MODULE)
    write_pickle(folder, "untrained", trilith.Model(**models.MODELS["ids"]))
    for name, arguments in models.MODELS.items():
        # Each way of training records its own stream offsets.
        *tables, last = records[: models.TRAINED]
        model = trilith.Model(**arguments).fit(tables[:-50]).partial_fit(tables[-50:])
        model.learn_one(last)
        model.save(folder / "models" / name)
        write_pickle(folder, name, model)
        with copy_of(folder / "models" / name) as copy:
            digest = train(copy, "job.yaml", "--digest")["digest"]
        saved = models.model_results(model, records)
        resumed = models.model_results(model.partial_fit(records[models.TRAINED :]), records)
        expected[name] = {"digest": digest, "saved": saved, "resumed": resumed}
    module.unlink()
    return expected


def make_estimator(folder: Path, name: str, records: list[dict[str, Any]]) -> dict[str, Any]:
    """Pickle an estimator. Return its results at that point and after further training."""
    estimator = pkgutil.resolve_name(f"trilith.{name}")(dim=4)
    models.train_estimator(name, estimator, records[: models.TRAINED])
    write_pickle(folder, name, estimator)
    saved = models.estimator_results(name, estimator, records)
    models.train_estimator(name, estimator, records[models.TRAINED :])
    return {"saved": saved, "resumed": models.estimator_results(name, estimator, records)}


def make_embeddings(folder: Path) -> dict[str, Any]:
    """Save PyTorch modules and their optimizer. Return the embeddings at that point and after further training."""
    import torch

    from tests.released import embeddings

    modules = embeddings.new_modules(seed=1)
    optimizer = embeddings.new_optimizer(modules)
    embeddings.train(modules, optimizer, embeddings.BEFORE)
    folder.mkdir()
    torch.save(modules, folder / "module.pt")
    torch.save(modules.state_dict(), folder / "state_dict.pt")
    torch.save(optimizer.state_dict(), folder / "optimizer.pt")
    saved = embeddings.exported(modules)
    embeddings.train(modules, optimizer, embeddings.AFTER)
    return {"saved": saved, "resumed": embeddings.exported(modules)}


def make_cf08d55(folder: Path) -> dict[str, Any]:
    """Write the formats that cf08d55 introduced, and return their results."""
    records = models.synthetic_records()
    (folder / "records.json").write_text(json.dumps(records))
    with chdir(folder):
        return {
            "embeddings": make_embeddings(folder / "torch"),
            "estimators": {
                name: make_estimator(folder, name, records) for name in models.ESTIMATORS
            },
            "models": make_models(folder, records),
            "delayed": make_delayed(folder),
            "loop": make_stateful_loop(folder),
            "statistics": loops.logged_statistics(folder / "events" / "impressions"),
        }


def record_http(folder: Path) -> None:
    """Write the OpenAPI document and the HTTP exchanges. The server runs on a copy, so the store stays unchanged."""
    (folder / "http.yaml").write_text(json.dumps(jobs.http_job()))
    address = free_address()
    with copy_of(folder) as copy, served(copy, "http.yaml", "--http", address) as retry:
        retry(lambda: exchanges.is_ready(address))
        document = exchanges.exchange(address, "GET", "/openapi.json")["response"]
        recorded = [exchanges.exchange(address, *request) for request in exchanges.REQUESTS]
    (folder / "openapi.json").write_text(json.dumps(document, indent=1))
    (folder / "exchanges.json").write_text(json.dumps(recorded, indent=1))


def write_pickle(folder: Path, name: str, value: object) -> None:
    """Pickle a value, with the placeholder in place of the folder."""

    class Pickler(pickle.Pickler):
        def reducer_override(self, obj: object) -> Any:
            return _FOLDER.__reduce__() if isinstance(obj, Path) else NotImplemented

    (folder / "pickles").mkdir(exist_ok=True)
    with (folder / "pickles" / f"{name}.pickle").open("wb") as file:
        Pickler(file).dump(value)


def anonymize_definition(folder: Path, store: Path) -> None:
    """Have the release write a store's definition again, with the placeholder in place of the folder."""
    from trilith.ps.store.opening import open_location

    try:
        from trilith.ps.store.records.definition import read_definition, write_definition
    except ImportError:  # releases up to 2d85291
        from trilith.ps.store.definition import read_definition, write_definition

    location = open_location(str(store))
    found = read_definition(location)
    moved = _FOLDER / Path(found.folder).relative_to(folder)
    write_definition(location, found._replace(folder=str(moved)))


def check_anonymous(folder: Path) -> None:
    """Raise ValueError if a file contains a local path, the user name or the host name."""
    # A pickle holds the parts of a path separately, so the search is for the name of the folder.
    names = [folder.name, str(HERE.parents[1]), sys.prefix, getpass.getuser(), socket.gethostname()]
    # A shorter name would occur in binary data by chance.
    private = [re.escape(name.encode()) for name in names if len(name) >= 4]
    # The user "root" must not match the recommender's input "roots".
    private = [name + rb"(?![a-z])" if name.isalpha() else name for name in private]
    for file in filter(Path.is_file, folder.rglob("*")):
        content = file.read_bytes()
        if found := [name for name in private if re.search(name, content)]:
            raise ValueError(f"{file.relative_to(folder)} contains {found}; leave it out")


def main(release: str) -> None:
    """Write RELEASE.zip beside this file."""
    stores = RELEASES[release]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        version = run(folder, "trilith", "--version").strip()
        # The earliest releases print no commit.
        if "commit" in version and (release not in version or "changed" in version):
            sys.exit(f"this Python runs {version}; install an unchanged checkout of {release}")
        (folder / "ask.jsonl").write_text(jobs.scored_requests())
        expected = {store: make_store(folder, store) for store in stores}
        with patch("socket.gethostname", return_value=_HOST):
            if "stateful" in stores:
                expected["loop"] = make_stateful_loop(folder)
                record_http(folder)
            elif "logistic" in stores:
                expected["loop"] = make_loop(folder)
            elif release == "cf08d55":
                expected |= make_cf08d55(folder)
            elif release == "035184b":
                feed.make_feed(folder)
        for unneeded in [*folder.glob("runs"), *folder.rglob("__pycache__")]:
            shutil.rmtree(unneeded)
        for definition in list(folder.rglob("model.definition")):
            anonymize_definition(folder, definition.parent)
        # This file holds the address of the stopped events service, which tests must not contact.
        (folder / "events" / ".service").unlink(missing_ok=True)
        (folder / "said.json").write_text(json.dumps(expected, indent=1))
        check_anonymous(folder)
        shutil.make_archive(str(HERE / release), "zip", folder)


if __name__ == "__main__":
    main(sys.argv[1])
