"""MovieLens and MovieTweetings as published: ratings joined with attributes of users and movies."""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass, replace
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.compute as pc

from trilith.ingest.arrow import concatenated
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.delimited import DelimitedReader
from trilith.ingest.sources.delimited_text import DelimitedFormat
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.files import find_files
from trilith.ingest.sources.ordered import OrderedReader

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.ingest.sources.files import DataFile
    from trilith.ingest.sources.reader import Reader
    from trilith.ingest.stream.events import EventChunk, Source

_log = logging.getLogger(__name__)

_RATINGS = ("user_id", "movie_id", "rating", "timestamp")
_USERS = ("user_id", "gender", "age", "occupation", "zip")
_MOVIES = ("movie_id", "title", "genres")
_TITLE_AND_YEAR = re.compile(r"^(.*?)\s*\((\d{4})\)\s*$")


def open_movielens(path: str, *, order_by: str | None = "timestamp") -> Source:
    """MovieLens ratings, with attributes of users and movies if their files are in the same folder.

    path: `ratings.dat` ("user::movie::rating::timestamp", as in 1M and 10M), or the atomic file
    `*.inter` of the 100K set, plain or compressed. Columns, as text: user_id, movie_id, rating,
    timestamp (s); with the users' file also gender, age, occupation and zip; with the movies' file
    also title, year and genres (a list). order_by: the column to sort by; None: the order of the
    file, which is by user, read without holding the file in memory.
    """
    file = _only_file(path)
    if ".inter" in file.suffixes:
        ratings = DelimitedFormat("\t", columns=_RATINGS, quote=None)
        attributes = _atomic_attributes(file)
    else:
        ratings = _double_colon(_RATINGS)
        users = _read_beside(file, "users.dat", _double_colon(_USERS, "latin-1"))
        attributes = [Attributes("user_id", users)] if users is not None else []
        attributes += _movies(file, "latin-1")
    return _ratings(file, ratings, attributes, order_by)


def open_movietweetings(path: str, *, order_by: str | None = "timestamp") -> Source:
    """MovieTweetings `ratings.dat` ("user::movie::rating::timestamp", ratings 0 to 10).

    Columns as in open_movielens, without attributes of users: its users.dat holds Twitter ids only.
    """
    file = _only_file(path)
    movies = _movies(file, "utf-8")
    return _ratings(file, _double_colon(_RATINGS), movies, order_by)


def _ratings(
    file: DataFile,
    ratings: DelimitedFormat,
    attributes: list[Attributes],
    order_by: str | None,
) -> Source:
    reader: Reader = DelimitedReader(ratings)
    if order_by is not None:
        reader = OrderedReader(reader, order_by)
    return FileSource([file], JoinedReader(reader, attributes) if attributes else reader)


def _movies(ratings: DataFile, encoding: str) -> list[Attributes]:
    """movies.dat: "id::Title (year)::Genre|Genre"."""
    stored = _read_beside(ratings, "movies.dat", _double_colon(_MOVIES, encoding))
    if stored is None:
        return []
    titles = [_title_and_year(str(title)) for title in stored["title"].to_pylist()]
    genres = [str(names).split("|") for names in stored["genres"].to_pylist()]
    return [_movie_attributes(stored, [t for t, _ in titles], [y for _, y in titles], genres)]


def _atomic_attributes(ratings: DataFile) -> list[Attributes]:
    """NAME.user and NAME.item beside NAME.inter: typed headers, genres separated by spaces."""
    name = PurePosixPath(ratings.path).name.partition(".inter")[0]
    atomic = DelimitedFormat("\t", quote=None, typed_header=True)
    attributes: list[Attributes] = []
    user_columns = ("user_id", "gender", "age", "occupation", "zip_code")
    users = _read_beside(ratings, f"{name}.user", atomic, select=user_columns)
    if users is not None:
        attributes.append(Attributes("user_id", users.rename_columns(list(_USERS))))
    movie_columns = ("movie_id", "movie_title", "release_year", "class")
    movies = _read_beside(ratings, f"{name}.item", atomic, select=movie_columns)
    if movies is not None:
        titles = [str(title) for title in movies["movie_title"].to_pylist()]
        years = [str(year) or None for year in movies["release_year"].to_pylist()]
        genres = [str(names).split() for names in movies["class"].to_pylist()]
        attributes.append(_movie_attributes(movies, titles, years, genres))
    return attributes


def _movie_attributes(
    stored: pa.RecordBatch, titles: list[str], years: list[str | None], genres: list[list[str]]
) -> Attributes:
    columns = {
        "movie_id": stored["movie_id"],
        "title": pa.array(titles, pa.string()),
        "year": pa.array(years, pa.string()),
        "genres": pa.array(genres, pa.list_(pa.string())),
    }
    return Attributes("movie_id", pa.RecordBatch.from_pydict(columns))


def _read_beside(
    file: DataFile, name: str, file_format: DelimitedFormat, select: Sequence[str] | None = None
) -> pa.RecordBatch | None:
    """The whole table called name in the folder of file; None if there is no such file."""
    beside = file.beside(name)
    if beside is None:
        return None
    chunks = list(DelimitedReader(file_format, select=select).read(beside, 0))
    for bad in (bad for chunk in chunks for bad in chunk.rejected):
        _log.warning("%s: record %d is ignored: %s", beside.path, bad.offset, bad.reason)
    return concatenated([chunk.columns for chunk in chunks]) if chunks else None


def _only_file(path: str) -> DataFile:
    files = find_files(path)
    if len(files) > 1:
        raise SourceError(path, 0, "there are several files; name the one that holds the ratings")
    return files[0]


def _double_colon(columns: Sequence[str], encoding: str = "utf-8") -> DelimitedFormat:
    return DelimitedFormat("::", columns=columns, header=False, quote=None, encoding=encoding)


def _title_and_year(text: str) -> tuple[str, str | None]:
    """("Toy Story", "1995") from "Toy Story (1995)"."""
    match = _TITLE_AND_YEAR.match(text)
    return (match[1], match[2]) if match else (text, None)


@dataclass(frozen=True, slots=True)
class Attributes:
    """A small table in memory: the other columns for each value of column key."""

    key: str
    table: pa.RecordBatch


class JoinedReader:
    """Another reader's chunks with the columns of some Attributes added.

    A record whose key a table lacks gets nulls. If a table has a key twice, the first row counts.
    """

    def __init__(self, reader: Reader, attributes: Sequence[Attributes]) -> None:
        self._reader = reader
        self._attributes = attributes

    def columns(self, file: DataFile) -> Sequence[str]:
        joined = (name for each in self._attributes for name in each.table.schema.names)
        return list(dict.fromkeys([*self._reader.columns(file), *joined]))

    def head(self, file: DataFile) -> EventChunk | None:
        """Without the added columns."""
        return self._reader.head(file)

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        """The inner reader's chunks with the added columns; see ingest.sources.reader.Reader."""
        for chunk in self._reader.read(file, begin):
            columns = {name: chunk.columns[name] for name in chunk.columns.schema.names}
            for each in self._attributes:
                rows = pc.index_in(columns[each.key], each.table[each.key])
                found = each.table.take(rows)
                columns |= {name: found[name] for name in found.schema.names if name != each.key}
            yield replace(chunk, columns=pa.RecordBatch.from_pydict(columns))
