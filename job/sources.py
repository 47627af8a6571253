"""The source and stages sections of a job file: where events come from, with keys for each format."""

from typing import Annotated, Any, Literal

from pydantic import Discriminator, Field

from trilith.base.section import Text, key
from trilith.ingest.sources.json_types import JsonType
from trilith.ingest.sources.synthetic import ClickStreamSpec, WideStreamSpec
from trilith.job.event_source import EventSource, FilesSource, order_by_key, path_key
from trilith.job.live_sources import EmbeddedLogSource, KafkaSource
from trilith.job.section import Section


def _record_bytes_key() -> Any:
    return key(
        "Bytes of a record. A longer one is quarantined.",
        4_194_304,
        ge=1,
        le=1 << 30,
        default=1 << 20,
    )


def _delimiter_key(default: str) -> Any:
    return key("What separates the values: one sign or several.", ";", "::", default=default)


class _Delimited(FilesSource):
    columns: tuple[Text, ...] | None = key(
        "Names of the columns, in order. null: those in the header.",
        ["shown_at", "user_id", "clicked"],
        min_length=1,
        default=None,
    )
    header: bool = key("Whether files begin with a header.", False, default=True)
    quote: str | None = key(
        "Sign around values that hold a delimiter. null: quotes are signs like any other, as "
        "they are with a delimiter of several signs.",
        None,
        default='"',
    )
    newlines_in_values: bool = key(
        "Whether a value in quotes may span several lines. Reading is slower then.",
        True,
        default=False,
    )
    typed_header: bool = key(
        "Whether names in the header carry a type (user_id:token), which is cut off.",
        True,
        default=False,
    )
    encoding: Text = key(
        "Encoding of files that do not begin with a mark of theirs.", "latin-1", default="utf-8"
    )
    decimal: Literal[".", ","] | None = key(
        "Decimal sign of columns that are read as numbers. null: a dot, or a comma if dots stand "
        "between thousands; a file whose numbers look otherwise is refused.",
        ",",
        default=None,
    )
    thousands: str | None = key(
        "Sign between thousands in columns that are read as numbers. null: none.",
        ".",
        min_length=1,
        max_length=1,
        pattern=r"[^\w+-]",
        default=None,
    )
    max_record_bytes: int = _record_bytes_key()


class CsvSource(_Delimited):
    """Comma-separated text, or with any other delimiter; plain, gzip or zstd."""

    format: Literal["csv"]
    delimiter: Text = _delimiter_key(",")


class TsvSource(_Delimited):
    """Tab-separated text; plain, gzip or zstd."""

    format: Literal["tsv"]
    delimiter: Text = _delimiter_key("\t")


class JsonlSource(FilesSource):
    """One JSON object a line; plain, gzip or zstd. Nested members are columns "outer.inner"."""

    format: Literal["jsonl"]
    columns: dict[str, JsonType] | None = key(
        "What members must hold, by name; a record with anything else is quarantined. null: "
        "they may hold anything.",
        {"user_id": "string", "price": "number"},
        default=None,
    )
    max_record_bytes: int = _record_bytes_key()


class ParquetSource(FilesSource):
    """Parquet files, or a Delta or Iceberg table."""

    format: Literal["parquet"]
    catalog: Text | dict[str, str | bool | Annotated[int, Field(le=2**63 - 1)]] | None = key(
        "Iceberg catalog: its name in PyIceberg's configuration, or its properties. `path` is then the "
        "table's identifier, such as shop.clicks. null: `path` is a location.",
        "production",
        {"type": "rest", "uri": "https://catalog:8181"},
        default=None,
        repr=False,
    )
    read_with: Literal["pyarrow", "ray_data"] = key(
        "Who decodes them. ray_data: other machines of a cluster (needs trilith[data]).",
        "ray_data",
        default="pyarrow",
    )


class ArrowSource(FilesSource):
    """Arrow IPC or Feather files."""

    format: Literal["arrow"]


class MovieLensSource(EventSource):
    """MovieLens as published, 1M (ratings.dat) or 100K (*.inter), with users.dat and movies.dat."""

    format: Literal["movielens"]
    path: str = path_key()
    order_by: str | None = order_by_key("timestamp")


class MovieTweetingsSource(EventSource):
    """MovieTweetings as published: ratings.dat, with movies.dat if it is beside it."""

    format: Literal["movietweetings"]
    path: str = path_key()
    order_by: str | None = order_by_key("timestamp")


class CriteoSource(FilesSource):
    """The Criteo display advertising logs as published: label, I1 to I13, C1 to C26."""

    format: Literal["criteo"]


class AvazuSource(FilesSource):
    """The Avazu click log as published; event_ts_us is made from its hour."""

    format: Literal["avazu"]


SourceSection = Annotated[
    CsvSource
    | TsvSource
    | JsonlSource
    | ParquetSource
    | ArrowSource
    | EmbeddedLogSource
    | KafkaSource
    | MovieLensSource
    | MovieTweetingsSource
    | CriteoSource
    | AvazuSource
    | ClickStreamSpec
    | WideStreamSpec,
    Discriminator("format"),
]


class StagesSection(Section):
    """History is learned first, as fast as it can be read and in the order of event time; then `source`, from exactly
    where history ends. Each event is learned from one of them.
    """

    history: SourceSection = key(
        "Where the past is, with the same columns as `source`.",
        {"format": "parquet", "path": "history/*.parquet"},
    )
    since: Text | None = key(
        "Event time at which history begins: a date or a time, in UTC unless it has a zone. null: with "
        "its first event.",
        "2026-09-01",
        default=None,
    )
    until: Text | None = key(
        "Event time at which history ends and `source` begins: events before it are learned from "
        "history, those from then on from `source`. It is settled when a model begins. null: the newest event of "
        "history.",
        "2026-12-01T00:00:00Z",
        default=None,
    )
    passes: int = key(
        "How often history is learned. Only the first pass counts in metrics.",
        2,
        ge=1,
        le=10_000,
        default=1,
    )
