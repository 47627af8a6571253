"""MovieLens and MovieTweetings: small files in their form, and the published ones."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pytest

from tests.ingest.sources.published_data import data_file
from tests.ingest.sources.reading import read_all_chunks, rows
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.datasets.movielens import open_movielens, open_movietweetings

if TYPE_CHECKING:
    from pathlib import Path


def test_movielens_is_joined_and_ordered_by_time(tmp_path: Path) -> None:
    (tmp_path / "ratings.dat").write_text("1::10::5::300\n1::11::3::100\n2::10::4::200\n")
    (tmp_path / "users.dat").write_text("1::F::25::4::00000\n")
    (tmp_path / "movies.dat").write_bytes("10::Café (1999)::Drama|War\n".encode("latin-1"))
    found = rows(open_movielens(str(tmp_path / "ratings.dat")))
    assert [row["timestamp"] for row in found] == ["100", "200", "300"]
    assert found[2] == {
        "user_id": "1", "movie_id": "10", "rating": "5", "timestamp": "300", "gender": "F",
        "age": "25", "occupation": "4", "zip": "00000", "title": "Café", "year": "1999",
        "genres": ["Drama", "War"],
    }  # fmt: skip
    assert found[0]["genres"] is None
    assert found[1]["gender"] is None


def test_movielens_atomic_files_give_the_same_records(tmp_path: Path) -> None:
    inter = "user_id:token\titem_id:token\trating:float\ttimestamp:float\n1\t10\t5\t300\n"
    (tmp_path / "ml.inter").write_text(inter)
    (tmp_path / "ml.user").write_text(
        "user_id:token\tage:token\tgender:token\toccupation:token\tzip_code:token\n"
        "1\t25\tF\twriter\t00000\n"
    )
    (tmp_path / "ml.item").write_text(
        "movie_id:token\tmovie_title:token_seq\trelease_year:token\tclass:token_seq\n"
        "10\tCafé\t1999\tDrama War\n"
    )
    (found,) = rows(open_movielens(str(tmp_path / "ml.inter")))
    assert found == {
        "user_id": "1", "movie_id": "10", "rating": "5", "timestamp": "300", "gender": "F",
        "age": "25", "occupation": "writer", "zip": "00000", "title": "Café", "year": "1999",
        "genres": ["Drama", "War"],
    }  # fmt: skip


def test_movietweetings_needs_no_companion_files(tmp_path: Path) -> None:
    (tmp_path / "ratings.dat").write_text("1::0054890::9::20\n2::1408101::10::10\n")
    found = rows(open_movietweetings(str(tmp_path / "ratings.dat")))
    assert [row["movie_id"] for row in found] == ["1408101", "0054890"]


def test_a_folder_of_several_rating_files_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "a.dat").write_text("1::1::1::1\n")
    (tmp_path / "b.dat").write_text("1::1::1::1\n")
    with pytest.raises(SourceError, match="several files match"):
        open_movielens(str(tmp_path))


def test_real_movielens_1m_data_is_read() -> None:
    source = open_movielens(data_file("movielens-1m-half/ratings.dat.gz"))
    chunks = read_all_chunks(source)
    table = pa.Table.from_batches([chunk.columns for chunk in chunks])
    assert table.num_rows == 487_650
    times = np.array(table["timestamp"].to_pylist(), np.int64)
    assert (np.diff(times) >= 0).all()
    assert table["gender"].null_count == 0
    assert table["genres"].null_count == 0
    (tail,) = read_all_chunks(source, 487_000)
    assert tail.columns.equals(table.slice(487_000).combine_chunks().to_batches()[0])


def test_real_movielens_100k_data_is_read() -> None:
    chunks = read_all_chunks(open_movielens(data_file("movielens-100k/ml-100k.inter.gz")))
    assert sum(chunk.columns.num_rows for chunk in chunks) == 100_000
    assert all(chunk.columns["occupation"].null_count == 0 for chunk in chunks)


def test_real_movietweetings_data_is_read() -> None:
    chunks = read_all_chunks(open_movietweetings(data_file("movietweetings/ratings.dat.gz")))
    assert sum(chunk.columns.num_rows for chunk in chunks) == 141_695
