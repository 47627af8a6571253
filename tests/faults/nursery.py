"""Imported by the process that trainees are forked from: all they need is there when they begin."""

from __future__ import annotations

import os
import tempfile
from importlib import import_module
from pathlib import Path

from tests.faults import joining
from tests.faults.jobs import write_job, write_stream
from tests.faults.trainee import prepare
from tests.ingest.joiner.reference import records
from tests.ingest.joiner.streams import streams
from tests.unsynced import disable_fsync
from trilith.base.fingerprint import code_fingerprint
from trilith.ingest.events_service.server import EventsServer
from trilith.job import load_job
from trilith.job.planner import resolve_plan

__all__ = ["EventsServer"]

# A child imports pytest with the module of its test, and a command prints with rich.
for _module in ("pytest", "rich.console", "rich.table"):
    import_module(_module)
code_fingerprint()  # cached, because it reads every source file
disable_fsync()
with tempfile.TemporaryDirectory(prefix="trilith-nursery-") as _folder:
    _stream = write_stream(Path(_folder), seed=0, records=64, partitions=1)
    for _model in (
        "counting",
        "recommender",
        "fm",
        *(["torch"] if "TRILITH_FAULTS" in os.environ else []),
    ):
        _job = write_job(Path(_folder), _stream, model=_model, shards=2, store=None)
        prepare(resolve_plan(load_job(_job)))

_shown, _acted = (records(events) for events in streams(0, 30))
assert _shown is not None
assert _acted is not None
joining.compile_kernels(_shown, _acted)
