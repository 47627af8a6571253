"""Every source keeps the contract of `Source`, and every wrapper passes on the features of what it wraps."""

import inspect
import re
from collections import defaultdict
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import create_autospec

import numpy as np
import pyarrow as pa
import pytest

import trilith.ingest
from trilith.api.iterable_events import _RenamedSource, _UnsharedSource
from trilith.base.clock import SystemClock
from trilith.ingest.log.writer import LogWriter
from trilith.ingest.sources.datasets.synthetic import ClickStreamSpec, SyntheticClicks
from trilith.ingest.sources.drawn_negatives import DrawSection, NegativeSampler
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.followed_files import FollowedFiles
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.ingest.sources.items.item_list import ItemListSource
from trilith.ingest.sources.log_source import LogSource
from trilith.ingest.sources.memory import MemorySource
from trilith.ingest.sources.ordering.passes import SourcePass
from trilith.ingest.sources.staged import StagedSource, StageSource
from trilith.ingest.stream.events import EventChunk
from trilith.ingest.stream.skimming import Skim
from trilith.ingest.stream.source import PREVIEWED_RECORDS, Source, WrappedSource
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.ps.stream import Span

RECORDS = 40
TABLE = pa.table({"event_ts_us": np.arange(RECORDS) + 10**15, "item_id": np.arange(RECORDS) % 7})
TIME = EventTimeSpec("event_ts_us", "us")
# The live stage skips the first records of TABLE, so a method that bypasses the wrapper yields too many.
UNTIL_US = 10**15 + 5
DRAW = DrawSection(columns=("item_id",), per_record=2, pool=10)


def nothing():
    return FileSource([], JsonLinesReader())


WRAPPERS = {
    WrappedSource: WrappedSource,
    SourcePass: lambda source: SourcePass(source, 2),
    NegativeSampler: lambda source: NegativeSampler(source, DRAW),
    _RenamedSource: lambda source: _RenamedSource(source, "other"),
    _UnsharedSource: _UnsharedSource,
    StageSource: lambda source: StageSource("live", source, TIME, UNTIL_US, UNTIL_US, None),
    StagedSource: lambda source: StagedSource(nothing(), source, TIME, until_us=lambda: UNTIL_US),
    ItemListSource: lambda source: ItemListSource(
        nothing(), SimpleNamespace(has_variants=True), (), TIME, 0, "", events=source
    ),
}
# The flags that a wrapper sets itself. It copies all others.
FIXED_FLAGS = {
    _RenamedSource: {"may_grow": False, "has_retention": False},
    StageSource: {"may_grow": True},
    StagedSource: {"may_grow": True},
}
MEMBERS = {name: member for name, member in vars(Source).items() if not name.startswith("_")}
METHODS = [name for name, member in MEMBERS.items() if callable(member)]
FLAGS = [name for name, member in MEMBERS.items() if isinstance(member, bool)]


@pytest.fixture(params=WRAPPERS, ids=lambda wrapper: wrapper.__name__)
def wrapper(request):
    return request.param


@pytest.fixture(params=["table", "synthetic", "file", "followed file", "log", "live log"])
def source(request, tmp_path):
    """A source with one partition of RECORDS records."""
    if request.param == "table":
        return MemorySource(TABLE, TABLE.column_names)
    if request.param == "synthetic":
        return SyntheticClicks(ClickStreamSpec(RECORDS), chunk_rows=9)
    if request.param.endswith("log"):
        writer = LogWriter(tmp_path, SystemClock())
        writer.append(TABLE.to_batches()[0])
        writer.close()
        return LogSource(tmp_path, follow=request.param == "live log")
    path = tmp_path / "events.jsonl"
    path.write_text("".join(f"{row}\n".replace("'", '"') for row in TABLE.to_pylist()))
    if request.param == "file":
        return FileSource(find_files(str(path)), JsonLinesReader())
    return FollowedFiles(JsonLinesReader(), lambda: find_files(str(path)))


def drain(chunks, partition, begin):
    """Return the rows by offset, the end offset, and whether the stream waits for more records."""
    rows = {}
    for chunk in chunks:
        assert (chunk.span.partition, chunk.span.begin) == (partition, begin)
        if chunk.is_idle_marker:
            return rows, begin, True
        assert len(chunk.offsets) + len(chunk.rejected) + chunk.skipped == chunk.span.end - begin
        rows |= zip(chunk.offsets.tolist(), chunk.columns.to_pylist(), strict=True)
        begin = chunk.span.end
    return rows, begin, False


def test_all_ways_to_read_a_partition_agree(source, wrapper):
    source = WRAPPERS[wrapper](source)
    [name] = source.partitions()
    assert source.match_partitions([name]) == []
    source.resume({name: 7}, None)
    assert source.partitions() == [name]
    rows, end, waits = drain(source.read(name, 0), name, 0)
    assert len(rows) >= RECORDS - 5
    assert (source.count_records(name), source.is_live) == (end, waits)
    rest = {offset: row for offset, row in rows.items() if offset >= 7}
    assert drain(source.read(name, 7), name, 7) == (rest, end, waits)
    assert drain(source.skim(name, 0, Skim(set(rows[end - 1]))), name, 0) == (rows, end, waits)
    first, _, _ = drain(source.preview(name), name, 0)
    assert all(first[offset] == rows[offset] for offset in rows if offset < PREVIEWED_RECORDS)


def mock_source(**flags):
    flags = {"offsets_per_record": 1} | flags
    inner = create_autospec(Source, instance=True, **dict.fromkeys(FLAGS, False) | flags)
    inner.partitions.return_value = ["p"]
    inner.count_records.return_value = 1
    inner.match_partitions.return_value = ["a notice"]
    inner.file_marks.return_value = {"p": "a mark"}
    inner.filter_owned_records.side_effect = lambda chunk: chunk
    return inner


@pytest.mark.pairwise
@pytest.mark.parametrize("flag", FLAGS)
@pytest.mark.parametrize("value", [False, True])
def test_wrapper_has_the_flags_of_its_source(wrapper, flag, value):
    wrapped = WRAPPERS[wrapper](mock_source(**{flag: value}))
    assert getattr(wrapped, flag) is FIXED_FLAGS.get(wrapper, {}).get(flag, value)


def test_wrapper_counts_the_offsets_of_its_source(wrapper):
    single, triple = (WRAPPERS[wrapper](mock_source(offsets_per_record=n)) for n in (1, 3))
    assert triple.offsets_per_record == 3 * single.offsets_per_record
    assert MEMBERS.keys() == {*METHODS, *FLAGS, "offsets_per_record"}


def arguments_for(method, partition, offset):
    arguments = {
        **dict.fromkeys(["known", "names"], [partition]),  # noqa: RUF024
        **dict.fromkeys(["learned", "positions"], {partition: offset}),  # noqa: RUF024
        "marks": {partition: "a mark"},
        "partition": partition,
        "chunk": EventChunk(Span(partition, 0, 0), (), None, []),
        "consumer": "job",
        "saved": {"topic": "id"},
    }
    names = list(inspect.signature(MEMBERS[method]).parameters)[1:]
    return [arguments.get(name, 0) for name in names]


@pytest.mark.parametrize("method", METHODS)
def test_wrapper_forwards_every_method_with_the_names_of_its_source(wrapper, method):
    inner = mock_source()
    wrapped = WRAPPERS[wrapper](inner)
    [name] = wrapped.partitions()
    result = getattr(wrapped, method)(*arguments_for(method, name, 90))
    if method in ("read", "skim", "preview"):
        list(result)
    elif method in ("match_partitions", "unreadable_reason", "drifting_columns"):
        assert result == getattr(inner, method).return_value
    elif method == "file_marks":
        assert result == {name: "a mark"}
    offset = 90
    if wrapper is NegativeSampler:
        # Each record takes three offsets. The pool of earlier records must be retained as well.
        offset = 30 - DRAW.pool if method == "retain_from" else 30
    if method == "skim" and wrapper in (NegativeSampler, ItemListSource):
        method = "read"  # they need all columns
    if (wrapper, method) == (_UnsharedSource, "removal_boards"):
        assert result == ()
    elif (wrapper, method) != (_RenamedSource, "partitions"):  # its one name is fixed
        getattr(inner, method).assert_any_call(*arguments_for(method, "p", offset))


def test_history_is_not_retained_and_each_stage_gets_only_its_own_partitions():
    history, live = mock_source(has_retention=True), mock_source(has_retention=True)
    staged = StagedSource(history, live, TIME, until_us=lambda: 5)
    offsets = {"history@5/old": 1, "live@5/new": 2}
    staged.retain_from("job", offsets)
    history.retain_from.assert_not_called()
    live.retain_from.assert_called_once_with("job", {"new": 2})
    for source in (staged, staged.stage_source("history")):
        source.resume(offsets, None)
        history.resume.assert_called_with({"old": 1}, None)


def test_every_source_has_the_base_class_and_every_wrapper_is_tested_here():
    """A class with read(partition, begin) is a source, and a wrapper if it is created from another source."""
    root, classes = Path(trilith.ingest.__file__).parents[1], defaultdict(set)
    for path in root.rglob("*.py"):
        if re.search(r"def partitions\(self\)|class \w+\(\w*Source\b", path.read_text()):
            module = import_module(".".join(path.relative_to(root.parent).with_suffix("").parts))
            for _, found in inspect.getmembers(module, inspect.isclass):
                if hasattr(found, "partitions") and hasattr(found, "read"):
                    types = [
                        str(p.annotation) for p in inspect.signature(found).parameters.values()
                    ]
                    is_wrapper = any(re.search(r"\bSource\b", name) for name in types)
                    classes[WrappedSource if is_wrapper else Source].add(found)
    assert classes[WrappedSource] == set(WRAPPERS)
    assert all(issubclass(found, base) for base, own in classes.items() for found in own)
