"""The job file's source and stages sections, with the keys of each data format."""

from typing import Annotated, Any, Literal

from pydantic import Discriminator, Field

from trilith.base.section import Text, key
from trilith.ingest.sources.datasets.synthetic import ClickStreamSpec, WideStreamSpec
from trilith.ingest.sources.formats.change_records import Envelope
from trilith.ingest.sources.formats.json_types import JsonType
from trilith.job.schema.event_source import (
    EventSource,
    FilesSource,
    envelope_field,
    order_by_field,
    path_field,
)
from trilith.job.schema.live_sources import EmbeddedLogSource, KafkaSourceSection
from trilith.job.schema.section import PydanticSection


def _record_bytes_field() -> Any:
    return key(
        "Maximum size of a record in bytes. Larger records are quarantined.",
        4_194_304,
        ge=1,
        le=1 << 30,
        default=1 << 20,
    )


def _delimiter_field(default: str) -> Any:
    return key("Field delimiter, of one or more characters.", ";", "::", default=default)


class _Delimited(FilesSource):
    columns: tuple[Text, ...] | None = key(
        "Column names, in order. If null, they are read from the header.",
        ["shown_at", "user_id", "clicked"],
        min_length=1,
        default=None,
    )
    header: bool = key("Whether files begin with a header.", False, default=True)
    quote: str | None = key(
        "Quote character around values that contain the delimiter. If null, or if the delimiter has "
        "several characters, quotes are ordinary characters.",
        None,
        default='"',
    )
    newlines_in_values: bool = key(
        "Whether quoted values may span several lines. This makes reading slower.",
        True,
        default=False,
    )
    typed_header: bool = key(
        "Whether header names have a type suffix (user_id:token), which is removed.",
        True,
        default=False,
    )
    encoding: Text = key(
        "Text encoding of files that have no byte order mark.", "latin-1", default="utf-8"
    )
    decimal: Literal[".", ","] | None = key(
        "Decimal separator in numeric columns. If null, it is a dot, or a comma if `thousands` is a "
        "dot; files whose numbers look different are rejected.",
        ",",
        default=None,
    )
    thousands: str | None = key(
        "Thousands separator in numeric columns. If null, numbers have none.",
        ".",
        min_length=1,
        max_length=1,
        pattern=r"[^\w+-]",
        default=None,
    )
    max_record_bytes: int = _record_bytes_field()


class CsvSource(_Delimited):
    """CSV files with any delimiter, uncompressed or compressed with gzip or zstd."""

    format: Literal["csv"]
    delimiter: Text = _delimiter_field(",")


class TsvSource(_Delimited):
    """Tab-separated files, uncompressed or compressed with gzip or zstd."""

    format: Literal["tsv"]
    delimiter: Text = _delimiter_field("\t")


class JsonlSource(FilesSource):
    """JSON Lines files, optionally compressed with gzip or zstd. Nested fields are columns "outer.inner"."""

    format: Literal["jsonl"]
    columns: dict[str, JsonType] | None = key(
        "Required JSON type of each field. Records with other types are quarantined. If null, any type "
        "is accepted.",
        {"user_id": "string", "price": "number"},
        default=None,
    )
    envelope: Envelope | None = envelope_field()
    max_record_bytes: int = _record_bytes_field()


class ParquetSource(FilesSource):
    """Parquet files, or a Delta or Iceberg table."""

    format: Literal["parquet"]
    catalog: Text | dict[str, str | bool | Annotated[int, Field(le=2**63 - 1)]] | None = key(
        "Iceberg catalog, given by its name in PyIceberg's configuration or by its properties. `path` "
        "is then a table identifier, such as shop.clicks. If null, `path` is a file location.",
        "production",
        {"type": "rest", "uri": "https://catalog:8181"},
        default=None,
        repr=False,
    )
    read_with: Literal["pyarrow", "ray_data"] = key(
        "Library that decodes the files. ray_data spreads decoding over a cluster (needs the 'data' "
        "extra).",
        "ray_data",
        default="pyarrow",
    )
    max_record_bytes: int = _record_bytes_field()


class ArrowSource(FilesSource):
    """Arrow IPC or Feather files."""

    format: Literal["arrow"]
    max_record_bytes: int = _record_bytes_field()


class TfRecordSource(FilesSource):
    """TFRecord files of tf.train.Example, uncompressed or compressed with GZIP or ZLIB."""

    format: Literal["tfrecord"]
    max_record_bytes: int = _record_bytes_field()


class LibsvmSource(FilesSource):
    """Lines of the form `label qid:7 index:value ...`, optionally compressed."""

    format: Literal["libsvm"]


class LibffmSource(FilesSource):
    """Lines of the form `label field:index:value ...`, optionally compressed."""

    format: Literal["libffm"]


class MovieLensSource(EventSource):
    """MovieLens as published, 1M (ratings.dat) or 100K (*.inter), with users.dat and movies.dat."""

    format: Literal["movielens"]
    path: str = path_field()
    order_by: str | None = order_by_field("timestamp")


class MovieTweetingsSource(EventSource):
    """MovieTweetings as published: ratings.dat, with movies.dat if it is beside it."""

    format: Literal["movietweetings"]
    path: str = path_field()
    order_by: str | None = order_by_field("timestamp")


class CriteoSource(FilesSource):
    """The Criteo display advertising logs as published: label, I1 to I13, C1 to C26."""

    format: Literal["criteo"]


class AvazuSource(FilesSource):
    """The Avazu click log as published. event_ts_us is derived from its hour column."""

    format: Literal["avazu"]


SourceSection = Annotated[
    CsvSource
    | TsvSource
    | JsonlSource
    | ParquetSource
    | ArrowSource
    | TfRecordSource
    | LibsvmSource
    | LibffmSource
    | EmbeddedLogSource
    | KafkaSourceSection
    | MovieLensSource
    | MovieTweetingsSource
    | CriteoSource
    | AvazuSource
    | ClickStreamSpec
    | WideStreamSpec,
    Discriminator("format"),
]


class CatalogRowsSection(PydanticSection):
    """Merges the variants of a product into one item. The item is available if any variant is, has the
    values of all variants in a `multi_valued` attribute, and otherwise takes the first value.
    """

    export: Text | None = key(
        "Shop system that wrote the file. The other keys add to its rules. If null, only they apply.",
        "woocommerce",
        default=None,
    )
    id: Text | None = key(
        "Column of the item's ID in the catalog. If null, it is the same as in events.",
        "id",
        default=None,
    )
    parent: Text | None = key(
        "Column in which a variant with its own ID names its product. If null, variants share an ID.",
        "Parent",
        default=None,
    )
    parent_key: Text | None = key(
        "Column that `parent` refers to. If null, it refers only to the ID, as `12` or `id:12`.",
        "SKU",
        default=None,
    )
    keep_variants: bool = key(
        "Whether a variant with its own ID stays an item, and inherits its product's status and attributes.",
        True,
        default=False,
    )
    hidden: dict[Text, tuple[str, ...]] | None = key(
        "By column, the values that withdraw a row and its variants. If null, there are none.",
        {"State": ["retired"]},
        default=None,
    )
    sold_out: dict[Text, tuple[str, ...]] | None = key(
        "By column, the values that withdraw only their own row. If null, there are none.",
        {"Supply": ["gone"]},
        default=None,
    )
    published: tuple[Text, ...] = key(
        "Columns in which a value such as draft or false sets `serve.recommend.available` to 0.",
        ["Status"],
        default=(),
    )
    backorders: dict[Text, str] | None = key(
        "By column, the value of rows that are sold without stock, and count as 1. `''` matches an empty cell. If null, there are none.",
        {"Policy": "continue"},
        default=None,
    )


class StagesSection(PydanticSection):
    """Trains on historical data first, at full speed and in event time order, and then switches to `source`
    exactly where the history ends. Each event is taken from only one of the two.
    """

    history: SourceSection = key(
        "Source of the historical data, with the same columns as `source`.",
        {"format": "parquet", "path": "history/*.parquet"},
    )
    since: Text | None = key(
        "Date or time at which the history starts, in UTC unless it has a zone. If null, it starts at "
        "its first event.",
        "2026-09-01",
        default=None,
    )
    until: Text | None = key(
        "Date or time of the switch: earlier events come from the history, and the rest from `source`. "
        "It is fixed when a model is created. If it is null or the history ends earlier, the history's "
        "newest event sets it.",
        "2026-12-01T00:00:00Z",
        default=None,
    )
    catalog: bool = key(
        "Whether the history is a list of the items to recommend. It then needs only the item's column "
        "and any attributes, and its records are dated just before `until`, which must be set.",
        True,
        default=False,
    )
    items: SourceSection | None = key(
        "List of the items to recommend, which is loaded with a history of events. It needs `until`. If "
        "null, the items come from the history.",
        {"format": "csv", "path": "products.csv"},
        default=None,
    )
    catalog_rows: CatalogRowsSection | None = key(
        "How the rows of a list of items become items. If null, `items` uses the defaults, and with "
        "`catalog`, a later row corrects an earlier one with the same ID.",
        {"parent": "Parent"},
        default=None,
    )
    passes: int = key(
        "Maximum number of passes over the history. Only the first pass counts toward metrics.",
        2,
        ge=1,
        le=10_000,
        default=1,
    )
