"""The trilith command as a process of its own: signals, ports, exit codes."""

from __future__ import annotations

import gzip
import re
import signal
import socket
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from tests.conditions import until
from tests.e2e.jobs import write_job
from tests.e2e.processes import ROOT, Process, start
from trilith.ingest.events_service.client import EventsClient
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system

__all__ = ["start"]

_ENDLESS = {"format": "synthetic", "records": None}


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["SIGTERM", "SIGINT"])
def test_serve_responds_until_stopped(
    start: type[Process], tmp_path: Path, number: signal.Signals
) -> None:
    """While the stream goes on (SIGTERM) and after its end (SIGINT); the exit code is 0."""
    source = _ENDLESS if number == signal.SIGTERM else {"format": "synthetic", "records": 500}
    process = start("serve", write_job(tmp_path, source=source), "--plain")
    target = process.wait_for(r"serving small on (\S+:\d+)")[1]
    if number == signal.SIGINT:
        process.wait_for("end of stream")
    with PredictClient(target, timeout_s=60.0) as client:
        until(lambda: client.get_model().ready, "the model is complete")
        response = client.predict({"user_id": 1}, [{"item_id": 2}, {"item_id": 3}])
    assert len(response.probabilities) == 2
    code, _, err = process.end(number)
    assert code == 0
    assert "small: stopped" in err
    cause = "SIGTERM" if number == signal.SIGTERM else "Ctrl-C"
    assert f"stopped by {cause}: finishing the requests in flight" in err
    assert "end of stream" not in err
    assert "Traceback" not in err


def test_serve_trains_on_received_events(start: type[Process], tmp_path: Path) -> None:
    job = write_job(
        tmp_path,
        source={"format": "log", "path": "events/clicks"},
        label={"column": "click"},
        events={"listen": "127.0.0.1:0"},
        store={"url": "store"},
    )
    process = start("serve", job, "--plain")
    target = process.wait_for(r"accepting events on (\S+:\d+)")[1]
    with EventsClient(target) as client:
        for _ in range(3):
            client.append(
                "clicks", [{"user_id": n % 7, "item_id": 1, "click": 1} for n in range(100)]
            )
            client.flush()
    process.wait_for(r" 300 examples")
    code, _, err = process.end(signal.SIGTERM)
    assert code == 0
    assert "end of stream" not in err
    code, out, err = start("train", job, "--plain").end()
    assert code == 0, err
    assert re.search(r"examples\W+300", out)


def test_serve_survives_a_source_failure(start: type[Process], tmp_path: Path) -> None:
    rows = "".join(f"u{i % 7},{i % 2}\n" for i in range(5_000))
    whole = gzip.compress(f"user,clicked\n{rows}".encode())
    (tmp_path / "clicks.csv.gz").write_bytes(whole[:-20])
    job = write_job(
        tmp_path,
        source={"format": "csv", "path": "clicks.csv.gz"},
        label={"column": "clicked"},
        features=[{"name": "user", "kind": "categorical"}],
    )
    process = start("serve", job, "--plain")
    target = process.wait_for(r"serving small on (\S+:\d+)")[1]
    process.wait_for("still serving the model trained so far")
    with PredictClient(target, timeout_s=60.0) as client:
        assert len(client.predict({}, [{"user": "u1"}]).probabilities) == 1
    code, _, err = process.end(signal.SIGTERM)
    assert code == 3
    assert "clicks.csv.gz" in err


def test_interrupted_training_reports_its_progress(start: type[Process], tmp_path: Path) -> None:
    process = start("train", write_job(tmp_path, source=_ENDLESS), "--plain")
    process.wait_for(r"\d+ examples")
    code, out, err = process.end(signal.SIGINT)
    assert code == 130
    assert "progressive AUC" in out
    assert "stopped by Ctrl-C" in err
    assert "end of stream" not in err
    assert "Traceback" not in err


def test_killed_training_resumes_from_its_store(start: type[Process], tmp_path: Path) -> None:
    """Killed twice in an endless stream, then run to a later offset: the same digest as without a store."""

    def digest(process: Process) -> str:
        code, out, err = process.end()
        assert code == 0, err
        found = re.search(r"digest\W+([0-9a-f]{32})", out)
        assert found is not None, out
        return found[1]

    def saved() -> int:
        newest = catalog.newest_intact() if (tmp_path / "store").exists() else None
        return 0 if newest is None else sum(newest.positions.values())

    def kill_after_checkpoints(process: Process) -> None:
        offsets = {saved()}

        def has_saved_enough() -> bool:
            assert process.is_running, process.end()
            offsets.add(saved())
            return len(offsets) > 4

        until(has_saved_enough, "four checkpoints, each with more examples")
        assert process.end(signal.SIGKILL)[0] == -signal.SIGKILL

    def resumed(*arguments: object) -> Process:
        examples = saved()
        process = start("train", job, "--plain", *arguments)
        process.wait_for(rf"resumed at epoch \d+, {examples:,} examples, from .*store")
        return process

    job = write_job(tmp_path, source=_ENDLESS, store={"url": "store", "checkpoint_every": "50ms"})
    catalog = CheckpointCatalog(open_location(str(tmp_path / "store")))
    kill_after_checkpoints(start("train", job, "--plain"))
    kill_after_checkpoints(resumed())
    to_the_end = ("--digest", "--max-examples", saved() + 20_000)
    interrupted = digest(resumed(*to_the_end))
    plain = write_job(tmp_path, source=_ENDLESS)
    assert interrupted == digest(start("train", plain, "--plain", *to_the_end))


@pytest.mark.parametrize("key", ["serve.listen", "serve.metrics", "admin.listen", "events.listen"])
def test_port_in_use_gives_a_one_line_error_before_the_store_is_touched(
    start: type[Process], tmp_path: Path, key: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        target = f"127.0.0.1:{other.getsockname()[1]}"
        section, name = key.split(".")
        settings = {"listen": "127.0.0.1:0", name: target}
        job = write_job(tmp_path, store={"url": "store"}, **{section: settings})
        code, _, err = start("serve", job, "--plain").end()
    assert code == 1
    assert err.splitlines()[-1] == (
        f"{job}: {target} cannot be listened on: the port is in use by another process; change "
        f"{key}, or set its port to 0 to pick a free port"
    )
    assert "GRPC" not in err.upper().replace(str(job).upper(), "")
    assert not (tmp_path / "store").exists()


def test_help_imports_nothing_heavy() -> None:
    program = (
        "import sys; from trilith.cli.app import app; "
        "print(sorted({'numba', 'numpy', 'grpc', 'pyarrow', 'ray'} & set(sys.modules)))"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True
    )
    assert done.stdout.strip() == "[]"


def test_status_page_imports_no_http_library_until_requested() -> None:
    program = (
        "import sys, trilith.cluster.status_page.server; from trilith.base.rpc.web_server import WebServer; "
        "WebServer('127.0.0.1', 0, print).close(); print('aiohttp' in sys.modules)"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True
    )
    assert done.stdout.strip() == "False"
