"""Sources for the published MovieLens and MovieTweetings ratings, with user and movie attributes."""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass, replace
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.compute as pc

from trilith.ingest.arrow import concat_batches
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.csv.delimited_text import DelimitedFormat
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.ordering.ordered import OrderedReader

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.stream.events import EventChunk

_log = logging.getLogger(__name__)

_RATINGS = ("user_id", "movie_id", "rating", "timestamp")
_USERS = ("user_id", "gender", "age", "occupation", "zip")
_MOVIES = ("movie_id", "title", "genres")
_TITLE_AND_YEAR = re.compile(r"^(.*?)\s*\((\d{4})\)\s*$")


def open_movielens(path: str, *, order_by: str | None = "timestamp") -> FileSource:
    """Open MovieLens ratings, joined with user and movie attributes from the same folder, if present.

    The string columns are user_id, movie_id, rating and timestamp (seconds). The users file adds gender, age,
    occupation and zip. The movies file adds title, year and genres (a list).

    path: `ratings.dat` of the 1M and 10M sets, or `*.inter` of the 100K set, plain or compressed.
    order_by: The column to sort by. None streams the file in its own order, which is by user.
    """
    file = _require_single_file(path)
    if ".inter" in file.suffixes:
        ratings = DelimitedFormat("\t", columns=_RATINGS, quote=None)
        attributes = _read_atomic_attributes(file)
    else:
        ratings = _double_colon_format(_RATINGS)
        users = _read_sibling_table(file, "users.dat", _double_colon_format(_USERS, "latin-1"))
        attributes = [LookupTable("user_id", users)] if users is not None else []
        attributes += _read_movies(file, "latin-1")
    return _open_ratings(file, ratings, attributes, order_by)


def open_movietweetings(path: str, *, order_by: str | None = "timestamp") -> FileSource:
    """Open MovieTweetings `ratings.dat` ("user::movie::rating::timestamp", ratings 0 to 10).

    The columns are those of open_movielens without user attributes, since users.dat has only Twitter IDs.
    """
    file = _require_single_file(path)
    movies = _read_movies(file, "utf-8")
    return _open_ratings(file, _double_colon_format(_RATINGS), movies, order_by)


def _open_ratings(
    file: DataFile, ratings: DelimitedFormat, attributes: list[LookupTable], order_by: str | None
) -> FileSource:
    reader: Reader = DelimitedReader(ratings)
    if order_by is not None:
        reader = OrderedReader(reader, order_by)
    return FileSource([file], JoinedReader(reader, attributes) if attributes else reader)


def _read_movies(ratings: DataFile, encoding: str) -> list[LookupTable]:
    """Read movies.dat, whose lines are "id::Title (year)::Genre|Genre"."""
    stored = _read_sibling_table(ratings, "movies.dat", _double_colon_format(_MOVIES, encoding))
    if stored is None:
        return []

    titles_and_years = [_split_title_and_year(str(title)) for title in stored["title"].to_pylist()]
    genres = [str(names).split("|") for names in stored["genres"].to_pylist()]
    titles = [title for title, _ in titles_and_years]
    years = [year for _, year in titles_and_years]
    return [_movie_attributes(stored, titles, years, genres)]


def _read_atomic_attributes(ratings: DataFile) -> list[LookupTable]:
    """Read NAME.user and NAME.item next to NAME.inter, with typed headers and space-separated genres."""
    name = PurePosixPath(ratings.path).name.partition(".inter")[0]
    atomic = DelimitedFormat("\t", quote=None, typed_header=True)
    attributes: list[LookupTable] = []

    user_columns = ("user_id", "gender", "age", "occupation", "zip_code")
    users = _read_sibling_table(ratings, f"{name}.user", atomic, select=user_columns)
    if users is not None:
        attributes.append(LookupTable("user_id", users.rename_columns(list(_USERS))))

    movie_columns = ("movie_id", "movie_title", "release_year", "class")
    movies = _read_sibling_table(ratings, f"{name}.item", atomic, select=movie_columns)
    if movies is not None:
        titles = [str(title) for title in movies["movie_title"].to_pylist()]
        years = [str(year) or None for year in movies["release_year"].to_pylist()]
        genres = [str(names).split() for names in movies["class"].to_pylist()]
        attributes.append(_movie_attributes(movies, titles, years, genres))
    return attributes


def _movie_attributes(
    stored: pa.RecordBatch, titles: list[str], years: list[str | None], genres: list[list[str]]
) -> LookupTable:
    columns = {
        "movie_id": stored["movie_id"],
        "title": pa.array(titles, pa.string()),
        "year": pa.array(years, pa.string()),
        "genres": pa.array(genres, pa.list_(pa.string())),
    }
    return LookupTable("movie_id", pa.RecordBatch.from_pydict(columns))


def _read_sibling_table(
    file: DataFile, name: str, file_format: DelimitedFormat, select: Sequence[str] | None = None
) -> pa.RecordBatch | None:
    """Read the whole table called `name` in the folder of `file`, or return None if it is missing."""
    sibling = file.find_sibling(name)
    if sibling is None:
        return None

    chunks = list(DelimitedReader(file_format, select=select).read(sibling, 0))
    for chunk in chunks:
        for record in chunk.rejected:
            _log.warning("%s: record %d is ignored: %s", sibling.path, record.offset, record.reason)
    return concat_batches([chunk.columns for chunk in chunks]) if chunks else None


def _require_single_file(path: str) -> DataFile:
    files = find_files(path)
    if len(files) > 1:
        raise SourceError(
            path, 0, "several files match this path; use the path of the ratings file itself"
        )
    return files[0]


def _double_colon_format(columns: Sequence[str], encoding: str = "utf-8") -> DelimitedFormat:
    return DelimitedFormat("::", columns=columns, header=False, quote=None, encoding=encoding)


def _split_title_and_year(text: str) -> tuple[str, str | None]:
    match = _TITLE_AND_YEAR.match(text)
    return (match[1], match[2]) if match else (text, None)


@dataclass(frozen=True, slots=True)
class LookupTable:
    """A small in-memory lookup table, keyed by the column `key`."""

    key: str
    table: pa.RecordBatch


class JoinedReader:
    """A reader wrapper that adds columns from lookup tables.

    A record whose key is not in a table gets nulls. For a duplicate key, the first row is used.
    """

    def __init__(self, reader: Reader, attributes: Sequence[LookupTable]) -> None:
        self._reader = reader
        self._attributes = attributes

    def columns(self, file: DataFile) -> Sequence[str]:
        joined = (name for attributes in self._attributes for name in attributes.table.schema.names)
        return list(dict.fromkeys([*self._reader.columns(file), *joined]))

    def head(self, file: DataFile) -> EventChunk | None:
        """Return the first records, without the added columns."""
        return self._reader.head(file)

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        for chunk in self._reader.read(file, begin):
            columns = {name: chunk.columns[name] for name in chunk.columns.schema.names}
            for attributes in self._attributes:
                rows = pc.index_in(columns[attributes.key], attributes.table[attributes.key])
                matches = attributes.table.take(rows)
                columns |= {
                    name: matches[name] for name in matches.schema.names if name != attributes.key
                }
            yield replace(chunk, columns=pa.RecordBatch.from_pydict(columns))
