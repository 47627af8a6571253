"""Write the archive of a release, using that release's code: python -m tests.released.make COMMIT.

README.md has the full procedure. An archive that has been committed is never made again.
"""

from __future__ import annotations

import csv
import getpass
import json
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from tests.released import exchanges, jobs, loops
from tests.released.jobs import LEARNED, RELEASES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

HERE = Path(__file__).parent
# The first run of a command compiles kernels, which takes minutes.
_TIMEOUT_S = 900.0
# Leases record the host name, so every process of the release gets this one.
_HOST = "release-host"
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
    said = {key: report[key] for key in ("examples", "rows", "digest", "auc", "log_loss")}
    with served(folder, file) as retry:
        predict = ("trilith", "predict", "-c", "ask.jsonl", "-t", address, "--json")
        response = json.loads(retry(lambda: run(folder, *predict)))
        if name == "logistic":
            run(folder, "ps-admin", "snapshot", "create", "launch", "-t", job["store"]["url"])
    source.write_text("".join(lines))
    return {**said, "probabilities": response["probabilities"]}


def make_loop(folder: Path) -> dict[str, Any]:
    """Append an hour of events to a log, join them and train. The latest impressions still wait for clicks."""
    import pyarrow as pa

    from trilith.base.clock import SystemClock
    from trilith.ingest.joiner.process import JoinerProcess
    from trilith.ingest.log.streams import LogStreams
    from trilith.job import load_job
    from trilith.job.open_join import open_join

    (folder / "loop.yaml").write_text(json.dumps(loops.LOOP))
    with LogStreams(folder / "events", SystemClock()) as streams:
        for name, records in loops.happened(0, 60).items():
            streams.stream(name).append(pa.RecordBatch.from_pylist(records))
    stop = threading.Event()
    with open_join(load_job(folder / "loop.yaml")) as plan, JoinerProcess(plan) as joiner:
        joiner.run(stop, lambda: joiner.waiting in range(1, 15) and stop.set())
        waiting = joiner.waiting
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
    (folder / "ask-loop.jsonl").write_text("".join(json.dumps(one) + "\n" for one in requests))
    run(folder, "trilith", "score", "loop.yaml", "ask-loop.jsonl", "--out", "scores.csv")
    scores = csv.DictReader((folder / "scores.csv").read_text().splitlines())
    (folder / "scores.csv").unlink()
    return {"examples": examples, "probabilities": [float(one["probability"]) for one in scores]}


def record_http(folder: Path) -> None:
    """Write the OpenAPI document and the HTTP exchanges. The server runs on a copy, so the store stays unchanged."""
    (folder / "http.yaml").write_text(json.dumps(jobs.http_job()))
    address = free_address()
    with tempfile.TemporaryDirectory() as name:
        copy = shutil.copytree(folder, Path(name) / "copy")
        with served(copy, "http.yaml", "--http", address) as retry:
            retry(lambda: exchanges.is_ready(address))
            document = exchanges.exchange(address, "GET", "/openapi.json")["response"]
            recorded = [exchanges.exchange(address, *one) for one in exchanges.REQUESTS]
    (folder / "openapi.json").write_text(json.dumps(document, indent=1))
    (folder / "exchanges.json").write_text(json.dumps(recorded, indent=1))


def check_anonymous(folder: Path) -> None:
    """Raise ValueError if a file contains a local path, the user name or the host name."""
    names = [str(folder), str(HERE.parents[1]), sys.prefix, getpass.getuser(), socket.gethostname()]
    # A shorter name would occur in binary data by chance.
    private = [name.encode() for name in names if len(name) >= 4]
    for file in filter(Path.is_file, folder.rglob("*")):
        content = file.read_bytes()
        if found := [name for name in private if name in content]:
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
        said = {store: make_store(folder, store) for store in stores}
        with patch("socket.gethostname", return_value=_HOST):
            if "stateful" in stores:
                said["loop"] = make_stateful_loop(folder)
                record_http(folder)
            elif "logistic" in stores:
                said["loop"] = make_loop(folder)
        for unneeded in ("runs", "__pycache__"):
            shutil.rmtree(folder / unneeded, ignore_errors=True)
        # This file holds the address of the stopped events service, which tests must not contact.
        (folder / "events" / ".service").unlink(missing_ok=True)
        (folder / "said.json").write_text(json.dumps(said, indent=1))
        check_anonymous(folder)
        shutil.make_archive(str(HERE / release), "zip", folder)


if __name__ == "__main__":
    main(sys.argv[1])
