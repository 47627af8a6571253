"""Write a new model's first checkpoint from the files of `init_from` (docs/design/checkpoints.md#import).

A feature's embeddings come from Parquet files of one of two layouts:

- A Trilith export has whole table rows in `weights`, and the original IDs in `name`. It may hold several features.
- Any other file has the original IDs in `id`, vectors in `embedding`, and optionally linear weights in `weight`.

A table row has its linear weights first and its embedding last. A feature ID (fid) has its feature's slot, which is a
namespace that features can share, above IDENTITY_BITS bits that identify the value. A base snapshot is written in
sections of consecutive hash buckets, so the rows are first grouped by bucket in a temporary file.
"""

import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import islice
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from trilith.base.errors import SpecError
from trilith.base.units import RoutineMessage
from trilith.engine.state_dict import read_state_dict
from trilith.ingest.arrow import concat_batches
from trilith.ingest.sources.file_access.files import READ_ERRORS, find_files
from trilith.job.errors import JobFileError
from trilith.model.columns.arrow import as_lists, null_mask, to_simplest_type
from trilith.model.columns.canonical import canonical_text
from trilith.model.columns.values import to_identifiers
from trilith.model.features import Categorical, Cross, ValueFeature
from trilith.model.features.id_names import extract_id_strings
from trilith.model.fids import IDENTITY_BITS, MISSING_IDENTITY, column_fids, make_fid, slot_prefix
from trilith.model.model import ModuleCore
from trilith.model.pipeline import Pipeline
from trilith.ps.optimizers.initial_state import initial_state
from trilith.ps.shard.shard import Shard
from trilith.ps.shard.table_updates import NOT_SEEN_S
from trilith.ps.state.names import encode_names
from trilith.ps.store.description import describe_model
from trilith.ps.store.formats.base_format import section_ends
from trilith.ps.store.formats.base_writer import BaseWriter
from trilith.ps.store.formats.rows import BUCKETS, bucket_ranges, empty_delta, row_buckets
from trilith.ps.store.manifest import Manifest, ShardChain
from trilith.ps.store.resume import ThrottledProgress

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.job.model_spec import ModelSpec
    from trilith.job.plan import Plan
    from trilith.ps.block.block import Cursor, TableDelta
    from trilith.ps.store.location import Location
    from trilith.ps.store.settings import InitFromSection
    from trilith.ps.table.spec import TableSpec

Notify = Callable[[str], None]
# A chunk has up to this many weights. Narrow rows count as _LEAST_ROW_FLOATS wide, which limits the number of rows.
_CHUNK_FLOATS = 1 << 21
_LEAST_ROW_FLOATS = 32
# With default optimizers, new weights learn from vectors whose values have a root mean square in this range.
_LEAST_SCALE = 0.2
_MOST_SCALE = 2.0
# Hash collisions are rare, so this many repeats per section are enough to find a duplicate ID.
_MOST_REPEATS = 100
# The imported IDs are compared with the first records of the first few partitions.
_COMPARED_RECORDS = 5_000
_COMPARED_PARTITIONS = 8


class _Chunk(NamedTuple):
    """Some rows of one imported file: an Arrow array of n original IDs, n feature IDs, and weights [n, width]."""

    file: object
    share_read: float  # of all the feature's files
    original_ids: Any
    fids: U64
    weights: F32


class SpilledRows:
    """A table's rows, as runs sorted by hash bucket in a shared temporary file.

    Each add() appends one run at the file's current position, so add the rows of all tables before reading any.
    `counts` has the number of rows in each bucket.
    """

    def __init__(self, file: IO[bytes], width: int) -> None:
        self._file = file
        self._row = np.dtype([("fid", np.uint64), ("weights", np.float32, (width,))])
        self._runs: list[I64] = []  # the file offset of each bucket, and of the run's end
        self.counts = np.zeros(BUCKETS)

    def add(self, fids: U64, weights: F32) -> None:
        rows = np.empty(len(fids), self._row)
        buckets = row_buckets(fids)
        order = np.argsort(buckets, kind="stable")
        rows["fid"] = fids[order]
        rows["weights"] = weights[order]

        counts = np.bincount(buckets, minlength=BUCKETS)
        self.counts += counts
        rows_before_bucket = np.append(0, counts.cumsum())
        self._runs.append(self._file.tell() + rows_before_bucket * rows.itemsize)
        self._file.write(rows.tobytes())

    def sections(self, first: int, last_end: int) -> Iterator[tuple[int, U64, F32]]:
        """Yield the end bucket, IDs and weights of each snapshot section of the buckets [first, last_end).

        Rows with equal IDs are in the order in which they were added.
        """
        begin = first
        for end in section_ends(self.counts, self._row.itemsize, first, last_end):
            data = bytearray()
            for offsets in self._runs:
                self._file.seek(offsets[begin])
                data += self._file.read(offsets[end] - offsets[begin])
            rows = np.frombuffer(data, self._row)
            begin = end
            yield end, rows["fid"], rows["weights"]


class FileImport:
    """A warm start from files. Raises SpecError or SourceError if they do not fit the model."""

    def __init__(self, spec: ModelSpec, section: InitFromSection) -> None:
        self._spec = spec
        self._state_dict = section.state_dict
        self._urls = section.embeddings or {}
        self._model = Pipeline.from_model(spec.make_model())
        self._linear = self._model.leading_zeros  # the number of linear weights in a row
        # By feature, whether its files are a Trilith export. read() finds this out.
        self._is_export: dict[str, bool] = {}
        self._tables = {table.name: table for table in spec.shards[0].tables}
        self._features = {feature.name: feature for feature in spec.examples.features.fid_features}
        if unknown := sorted(self._urls.keys() - self._features.keys()):
            raise SpecError(
                f"init_from.embeddings has {unknown[0]}; use one of {[*self._features]}"
            )

        # Features that share a slot may name the same files, which are imported only once.
        distinct = {(self._features[name].slot, url): name for name, url in self._urls.items()}
        self._imported = list(distinct.values())
        features = map(self._features.get, self._urls)
        # The features whose imported IDs report_matches() has not compared with the records yet.
        self.uncompared = {
            feature.name: feature for feature in features if isinstance(feature, ValueFeature)
        }
        self.url: None = None  # there is no source store
        self.reported = ("starting from the files of init_from",)

    def read(self, name: str, *, only_ids: bool = False) -> Iterator[_Chunk]:
        """Yield the rows of a feature's files in chunks. With `only_ids`, their weights are zeros."""
        feature = self._features[name]
        missing = self._spec.examples.features.missing
        width = self._tables[feature.table].width
        files = find_files(self._urls[name])
        if any(file.partition == "model.json" for file in files):  # the folder of an export
            files = [file for file in files if re.match(r"rows-(?!pairs\.)", file.partition)]
        # An export lists the rows of many features. Those of all features that share this slot are imported.
        names_in_slot = pa.array(
            [
                other_name
                for other_name, other in self._features.items()
                if other.slot == feature.slot
            ]
        )

        for number, file in enumerate(files):
            try:
                with file.open() as data:
                    reader = pq.ParquetFile(data, buffer_size=1 << 20, pre_buffer=False)
                    present = set(reader.schema_arrow.names)
                    # Only an export can hold a feature without original values, such as a cross.
                    is_export = {"fid", "name"} <= present or not isinstance(feature, ValueFeature)
                    # The value columns to read, each with its number of floats per ID.
                    sizes = {"weights": width} if is_export else self._value_sizes(present, width)
                    self._is_export[name] = is_export
                    sizes = {} if only_ids else sizes
                    columns = ["id", *sizes]
                    if is_export:
                        columns += ["feature", "name", "slot"]
                    if not present.issuperset(columns):
                        raise ValueError(
                            f"it needs the columns {columns}, but has {sorted(present)}"
                        )

                    files_read = float(number)  # with a fraction for the current file
                    batch_size = _CHUNK_FLOATS // max(width, _LEAST_ROW_FLOATS)
                    for batch in reader.iter_batches(batch_size, columns=columns):
                        if isinstance(feature, Cross):
                            self._check_member_slots(feature, batch)
                        files_read += len(batch) / reader.metadata.num_rows
                        rows = (
                            batch.filter(pc.is_in(batch["feature"], names_in_slot))
                            if is_export
                            else batch
                        )

                        ids = to_identifiers(to_simplest_type(rows["id"]))[0]
                        _reject(null_mask(ids), rows, "is null or not an ID; remove its row")
                        fids = column_fids(slot_prefix(name, feature.slot), ids, missing)
                        original_ids = rows["name"] if is_export else ids
                        weights = _to_weights(rows, sizes, width)
                        yield _Chunk(file, files_read / len(files), original_ids, fids, weights)
            except READ_ERRORS as error:
                raise SpecError(f"cannot import {name} from {file}: {error}") from error

    def _check_member_slots(self, cross: Cross, batch: pa.RecordBatch) -> None:
        """Raise ValueError if a member had another slot in the export, because the IDs of a cross depend on it."""
        for member in cross.of:
            slots = batch.filter(pc.field("feature") == member)["slot"].to_numpy()
            if (slots != self._features[member].slot).any():
                raise ValueError(f"{member} has moved; give it slot: {slots[0]}")

    def _value_sizes(self, columns: set[str], width: int) -> dict[str, int]:
        """Return the columns to read from a file that is not an export, with their values per ID.

        `weight` is optional. `embedding` is required, unless rows have only linear weights and the file has `weight`.
        """
        sizes = {"weight": min(self._linear, 1)} if "weight" in columns else {}
        if width > self._linear or not sizes:
            sizes["embedding"] = width - self._linear
        return sizes

    def write(self, location: Location, at: Cursor, notify: Notify) -> Manifest:
        """Write a base snapshot of each shard, and return their uncommitted manifest."""
        specs = self._spec.shards
        repeated = list[int]()
        variables = [variable for spec in specs for variable in spec.dense]
        core = self._model.core
        values = read_state_dict(self._state_dict, variables, core) if self._state_dict else {}

        with TemporaryFile(prefix="trilith-") as file:
            spilled = {name: SpilledRows(file, table.width) for name, table in self._tables.items()}
            for name in self._imported:
                self._spill(name, spilled, notify)
            if isinstance(core, ModuleCore):
                self._spill_missing_values(spilled)

            for spec, buckets in zip(specs, bucket_ranges(len(specs)), strict=True):
                with BaseWriter(location, spec.shard, at) as writer:
                    for name, table in sorted(self._tables.items()):
                        repeated += _write_table(writer, table, spilled[name], buckets, notify)
                    dense = (
                        replace(variable, initial=values.get(variable.name, variable.initial))
                        for variable in spec.dense
                    )
                    header = Shard(replace(spec, tables=(), dense=(*dense,))).snapshot_header(0)
                    writer.finish(replace(header, epoch=at.epoch, generation=at.generation))

        if repeated:
            self._check_repeated(np.array(repeated, np.uint64), notify)
        chains = tuple(ShardChain(spec.shard, at, ()) for spec in specs)
        rows = {name: int(table.counts.sum()) for name, table in spilled.items()}
        return Manifest(
            at,
            specs[0].model,
            describe_model(specs),
            chains,
            positions={},
            event_ts_us=0,
            created_us=0,
            rows=rows,
        )

    def _spill_missing_values(self, spilled: dict[str, SpilledRows]) -> None:
        """Add a zero row for each feature's missing value, because an empty EmbeddingBag is zero.

        These rows must come last, so that a file's own row wins.
        """
        for name in self._imported:
            if not self._is_export[name]:
                feature = self._features[name]
                zeros = np.zeros((1, self._tables[feature.table].width), np.float32)
                fids = np.array([make_fid(feature.slot, None)], np.uint64)
                spilled[feature.table].add(fids, zeros)

    def _spill(self, name: str, into: dict[str, SpilledRows], notify: Notify) -> None:
        """Add a feature's rows to the tables `into`, and warn if its vectors have an unsuitable scale."""
        feature = self._features[name]
        examples = self._spec.examples
        progress = ThrottledProgress(f"importing {name}", notify)
        row_count = 0
        sum_of_squares = 0.0
        value_count = 0
        for _, share_read, ids, fids, weights in self.read(name):
            vectors = weights[:, self._linear :]
            sum_of_squares += np.square(vectors, dtype=np.float64).sum()
            value_count += vectors.size
            into[feature.table].add(fids, weights)
            # If the job keeps the original strings of this slot, import them into the tables of names too.
            if any(named.slot == feature.slot for named in examples.named):
                column = Categorical(name, "id", feature.slot)
                batch = pa.record_batch({"id": ids})
                texts = extract_id_strings([column], batch, examples.features.missing)
                for table, rows in encode_names(*texts).items():
                    into[table].add(*rows)
            row_count += len(fids)
            progress.record(round(100 * share_read), 100)

        if not row_count:
            raise SpecError(f"the files of init_from have no rows for {name}; check the path")
        # The scale matters only for vectors that come without the model that was trained with them.
        has_its_model = self._state_dict or self._is_export[name] or not self._spec.task.has_model
        if has_its_model or not value_count:
            return
        scale = (sum_of_squares / value_count) ** 0.5
        if not _LEAST_SCALE <= scale <= _MOST_SCALE:
            notify(
                f"the imported vectors of {name} have a scale (root mean square) of {scale:.2g}, from "
                "which new weights learn poorly. Unless you import the whole model, rescale them to 0.5"
            )

    def _check_repeated(self, repeated: U64, notify: Notify) -> None:
        """Read the files again, to find out why the feature IDs `repeated` occurred more than once.

        Raises SpecError for a duplicate ID. Different IDs with the same hash only cause a warning.
        """
        # The file in which each pair of feature ID and original ID was found.
        files: dict[tuple[int, str], object] = {}
        for name in self._imported:
            for file, _, ids, fids, _ in self.read(name):
                for row in np.flatnonzero(np.isin(fids, repeated)).tolist():
                    # A row without an original ID is identified by the identity bits of its feature ID.
                    value = ids[row] if ids[row].is_valid else fids[row] % 2**IDENTITY_BITS
                    text = canonical_text(str(value))
                    key = (fids[row], text)
                    if key in files:
                        places = f"in {files[key]} and again in {file}"
                        raise SpecError(f"ID {text!r} of {name} is {places}; remove one row")
                    files[key] = file

        # The missing value is no collision, because _spill_missing_values() may repeat it on purpose.
        ids = [text for fid, text in sorted(files) if fid % 2**IDENTITY_BITS != MISSING_IDENTITY]
        if ids:
            notify(f"{len(ids):,} imported IDs, such as {ids[:2]}, share a hash and so a vector")

    def report_matches(self, plan: Plan, notify: Notify) -> bool:
        """Report the imported share of the IDs in the first records. Return whether every feature has been compared."""
        spec = plan.examples.features
        explode = plan.examples.explode
        features = [*self.uncompared.values()]
        if not features or plan.sample is None:
            return True

        # Exploding and computing columns may need any of the job's columns.
        names = (
            plan.examples.columns
            if explode or spec.computed
            else {feature.column for feature in features}
        )
        try:
            chunks = islice(plan.sample.first_chunks([*names], most=1), _COMPARED_PARTITIONS)
            heads = [chunk[:_COMPARED_RECORDS] for chunk in chunks]
        except JobFileError:  # no record has the column yet, as in a stream that begins with items
            return False
        if sum(map(len, heads)) < 2:
            return False

        raw = concat_batches([explode.explode(head).columns if explode else head for head in heads])
        records = spec.with_computed_columns(raw)[0]
        for feature in features:
            fids, texts = extract_id_strings([feature], records, spec.missing)
            if not len(fids):
                continue
            del self.uncompared[feature.name]

            is_new = np.ones(len(fids), np.bool_)
            example = None  # the first imported ID that is not empty
            for chunk in self.read(feature.name, only_ids=True):
                is_new &= ~np.isin(fids, chunk.fids)
                if not example:
                    example = next(filter(None, map(str, chunk.original_ids.drop_null())), None)

            share = np.count_nonzero(~is_new) / len(fids)
            note = f"init_from has {share:.0%} of the first {len(fids):,} IDs of {feature.name}"
            is_few = share < 0.5
            if is_few:
                note += f"; check the spelling: the records have {texts[is_new][0].decode()!r}"
                note += f", and the import has {example!r}" if example else ""
            notify(note if is_few else RoutineMessage(note))
        return not self.uncompared


def _write_table(
    writer: BaseWriter,
    table: TableSpec,
    rows: SpilledRows,
    buckets: tuple[int, int],
    notify: Notify,
) -> list[int]:
    """Write a shard's range of buckets, with the first row of each feature ID. Return some IDs that were repeated."""
    name = table.name
    if table.capacity_rows and rows.counts[slice(*buckets)].sum() > table.capacity_rows:
        raise SpecError(f"the import overfills {name}; raise its capacity_rows")

    repeated: list[int] = []
    progress = ThrottledProgress(f"saving table {name}", notify)
    writer.begin_table(name, table.width, table.state_width)
    for end, fids, weights in rows.sections(*buckets):
        unique, firsts = np.unique(fids, return_index=True)
        repeated += np.delete(fids, firsts)[:_MOST_REPEATS].tolist()
        writer.write_section(end, _new_rows(table, unique, weights[firsts]))
        progress.record(end, BUCKETS)
    return repeated


def _new_rows(table: TableSpec, fids: U64, weights: F32) -> TableDelta:
    """Return imported weights as table rows, with the optimizer state and last-seen time that their slots need."""
    rows = replace(empty_delta(0, table.state_width, len(fids)), fids=fids, weights=weights)
    for policy in table.slots:
        in_slot = np.flatnonzero(fids >> np.uint64(IDENTITY_BITS) == policy.slot)
        # A row that can expire has the placeholder NOT_SEEN_S until the first batch provides an event time.
        rows.last_seen_s[in_slot] = NOT_SEEN_S if policy.ttl_s else 0
        if table.state_width:
            rate = policy.learning_rate
            optimizer = table.optimizer
            optimizer = optimizer.with_learning_rate(rate) if rate else optimizer
            rows.state[in_slot] = initial_state(optimizer, weights[in_slot], are_trained=True)
    return rows


def _to_weights(rows: pa.RecordBatch, sizes: dict[str, int], width: int) -> F32:
    """Build table rows, float32[n, width], from the columns in `sizes`. Raises ValueError for invalid values.

    `embedding` fills the end of a row, and `weight` or `weights` its start. All other values are 0.
    """
    weights = np.zeros((len(rows), width), np.float32)
    for name, size in sizes.items():
        lists = as_lists(rows[name])
        lengths = np.diff(lists.offsets)
        is_wrong = lengths != size
        if is_wrong.any():
            problem = f"has {lengths[is_wrong][0] or 'no'} values in `{name}` instead of {size}"
            _reject(is_wrong, rows, f"{problem}; change the file, or the job's dim")
        flat = lists.values.cast(pa.float32(), safe=False).to_numpy(zero_copy_only=False)
        begin = width - size if name == "embedding" else 0
        weights[:, begin : begin + size] = flat.reshape(len(rows), size)

    problem = "has a value that is null or not finite in float32; fix or remove its row"
    _reject(~np.all(np.isfinite(weights), axis=1), rows, problem)
    return weights


def _reject(is_bad: Bool | np.bool_, rows: pa.RecordBatch, problem: str) -> None:
    """Raise ValueError with the ID of the first row in the mask `is_bad`, if there is one."""
    if is_bad.any():
        raise ValueError(f"ID {rows['id'][int(is_bad.argmax())].as_py()!r} {problem}")
