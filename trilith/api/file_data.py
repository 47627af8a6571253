"""Open a path as a job's source, or as records to predict."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from trilith.api.errors import warn
from trilith.api.inferred_features import DataSample, infer_kinds, strings_in
from trilith.api.model_keys import job_from_keys, require_keys
from trilith.api.table_data import required_columns, with_metrics_window
from trilith.base.redaction import redact_url
from trilith.ingest.errors import SourceSpecError
from trilith.job.data_notes.notes import collect_data_warnings
from trilith.job.opening.file import JobDataFile
from trilith.job.opening.formats import FILE_FORMATS, FORMATS
from trilith.job.planner import open_for_training, resolve_plan
from trilith.job.recipe.definition import model_definition
from trilith.job.schema.document import url_or_path
from trilith.tools.init.sample import sample_data
from trilith.tools.init.text_format import FormatOptions
from trilith.tools.scoring.records import ExampleReader

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.api.model_keys import Keys
    from trilith.ingest.stream.events import EventChunk
    from trilith.ingest.stream.source import Source
    from trilith.job.model_spec import ModelSpec
    from trilith.job.plan import Plan
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.tools.init.encoding import TextEncoding


class FileData:
    """A file, folder, pattern or URL. Its format is inferred, unless the job's `source` has one."""

    def __init__(self, path: str, keys: Keys, folder: Path) -> None:
        path = url_or_path(path, Path.cwd())
        configured = keys["source"]
        format_keys = "format", "delimiter", "header", "columns", "encoding", "envelope"
        given = {key: configured.get(key) for key in format_keys}
        options = FormatOptions(**given, named=set(strings_in(keys)))
        inferred: Keys = {}
        # A sample of the first records, or None if the configured format is not one that can be sampled.
        self._first: Any = None
        self._is_sample_complete = False
        self._weight_column: str | None = None
        if configured.get("format") in (None, *FORMATS):
            sample = sample_data(path, options)
            inferred = sample.source
            self._first = sample.records
            self._is_sample_complete = sample.is_complete
            self._weight_column = sample.weight_column
            if options.encoding is None and sample.encoding is not None:
                _report_guess(path, sample.encoding)

        # The `source` section of the job that reads these files.
        self._section = {**inferred, **configured, "path": path}
        self._keys = keys
        self._folder = folder

    def keep_order(self) -> None:
        """Train on the records in the order of the files."""
        if self._section["format"] in FORMATS:
            self._section["shuffle"] = False

    def keys_with_feature_kinds(
        self, varies: Keys, earlier: Keys | None = None, *, is_stream_start: bool
    ) -> Keys:
        """Return the job's keys with a kind for every feature, inferred from the first records.

        varies: For each column whose role is known, whether it describes a bandit's item.
        earlier: The keys of a model whose weights are reused, and whose columns therefore keep their kinds.
        is_stream_start: Whether the data is only the first batch of a stream.
        """
        first = self._first
        if first is None:
            # A job needs a feature before it can open a reader, so a placeholder stands in for the real ones.
            job = self._load_job(
                {**self._keys, "features": [{"name": "item", "kind": "categorical"}]}
            )
            file = JobDataFile(job, self._section["path"])
            first = next(file.reader(file.columns()).read(file.file, 0)).columns

        keys = self._keys
        if self._weight_column is not None and not keys.get("weight"):
            keys = keys | {"weight": {"column": self._weight_column}}

        file_format = FILE_FORMATS.get(self._section["format"])
        sample = DataSample(
            first.schema.names,
            lambda name: first.column(name) if first.schema.get_all_field_indices(name) else None,
            has_types=file_format is not None and file_format.has_types,
            is_complete=self._is_sample_complete,
            is_stream_start=is_stream_start,
        )
        keys = infer_kinds(keys, sample, varies, earlier=earlier)

        # Some formats imply a time column. Put it in the keys, so that it also applies to later data in other formats.
        time = model_definition(self._load_job(keys)).get("event_time")
        keys = keys if time is None else {**keys, "event_time": time}
        return with_metrics_window(keys, self._folder, first, first.num_rows)

    def plan(self, job: LoadedJob) -> Plan:
        """Return the plan of a job that reads these files. Raises JobFileError or SourceError."""
        return resolve_plan(self._load_job(job.document.root))

    def source(self, job: LoadedJob, spec: ModelSpec) -> Source:
        """Return the files as a source."""
        return open_for_training(self._load_job(job.document.root), spec)

    def notes(self, job: LoadedJob, spec: ModelSpec, source: Source) -> list[str]:
        """Return warnings about the first records of the files."""
        file_job = self._load_job(job.document.root)
        return collect_data_warnings(file_job, spec.examples, source, workers=spec.train.workers)

    def open_for_prediction(
        self, examples: ExampleSpec, now_us: int, trained_until_us: int
    ) -> tuple[ExampleReader, Iterator[EventChunk]]:
        """Return a reader that turns records into examples, and the records of one file, in file order."""
        file = JobDataFile(self._load_job(self._keys), self._section["path"])
        reader = ExampleReader(
            examples, file.columns(), now_us, trained_until_us, has=file.has_column
        )
        file.check(required_columns(reader, examples))
        return reader, file.reader(reader.columns).read(file.file, 0)

    def _load_job(self, keys: Keys) -> LoadedJob:
        """Return the job that has these keys, but reads these files."""
        require_keys({"source": self._section}, "Model", SourceSpecError)
        return job_from_keys({**keys, "source": self._section}, self._folder)


def _report_guess(path: str, encoding: TextEncoding) -> None:
    """Show a decoded value if the encoding is a guess. A wrong guess gives IDs that differ from those in requests."""
    if encoding.is_uncertain:
        warn(
            f"{redact_url(path)} is not valid UTF-8, so it is read as {encoding}; "
            'to confirm or correct this, pass source={"encoding": NAME} to Model'
        )
