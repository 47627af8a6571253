"""Vector features: precomputed embeddings of images or text, and text that an encoder embeds."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.base.reasons import Reason, ReasonCode
from trilith.base.section import Name, Text, key, section
from trilith.model.columns.arrow import (
    ListColumn,
    as_lists,
    dictionary_encode,
    is_list,
    take_rows,
    to_simplest_type,
    trim_and_nullify_blanks,
)
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.values import as_strings
from trilith.model.encoder.files import DEFAULT_ENCODER, EncoderSpec, locate_encoder_files
from trilith.model.encoder.recipe import FALLBACK_TOKENS
from trilith.model.errors import FeatureError, ModelError
from trilith.model.features.attributes import AttributeEnricher
from trilith.model.features.enricher import Enriched, served_column_name
from trilith.model.features.entries import locate_latest_values
from trilith.model.features.feature import DenseFeature, attribute_of_field
from trilith.model.features.numeric import LARGEST_INPUT
from trilith.model.features.rows import NOT_TEXT
from trilith.ps.merge_rules import KeepLatest
from trilith.ps.state.event_order import ORDER_WORDS

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path
    from typing import Self

    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Batch
    from trilith.model.columns.arrow import Column
    from trilith.model.encoder.text_encoder import TextEncoder
    from trilith.model.features.enricher import Examples, Keys, Pull
    from trilith.model.features.rows import InputRows
    from trilith.model.features.spec import FeatureSpec

logger = logging.getLogger(__name__)

_LARGEST_SIZE = 4_096
# NumPy and PyTorch print _REPR around a list, as in "array([0.1], dtype=float32)", and _SCALAR_REPR around each number,
# as in "np.float32(0.1)".
_REPR = r"\b(?:array|tensor)\(|,\s*(?:dtype|device|shape|grad_fn)=[^\[]*$"
_SCALAR_REPR = r"\b(?:np\.(?:float|u?int)\d+|tensor)\(([^()\[]*)\)"
_SPARK_VECTOR = {"type", "size", "indices", "values"}
# Encoding a text takes a few milliseconds, during which other requests wait.
_MOST_NEW_TEXTS = 256


class _VectorFeature(DenseFeature):
    """The base class of vector features. An example without a value gets zeros."""

    __slots__ = ()

    reads = "values"
    is_vector = True

    if TYPE_CHECKING:

        @property
        def column(self) -> str:
            """The name of the raw column that the feature reads."""

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.column,)

    def extract(self, rows: InputRows) -> F32:
        vectors = self.read_vectors(rows)
        # The StoredVectors enricher fills in missing attributes.
        return np.nan_to_num(vectors, copy=False) if self.attribute_of is None else vectors

    def read_vectors(self, rows: InputRows) -> F32:
        """Return the vectors as a new float32[n, size] array, with NaN for rows that have none."""
        raise NotImplementedError


@section
class Vector(_VectorFeature):
    """A fixed-size list of numbers, such as an image or text embedding from another model. It uses no table."""

    kind = "vector"
    has_many = True

    name: str
    column: str
    size: int = key("Number of dimensions of the vector.", 512, ge=1, le=_LARGEST_SIZE)
    unit_length: bool = key(
        "Whether to scale each vector to unit length, so that only its direction matters.",
        False,
        default=True,
    )
    attribute_of: Name | None = attribute_of_field()

    def read_vectors(self, rows: InputRows) -> F32:
        """Read lists, Spark vectors and strings such as "[0.1, 0.2]". Reject wrong sizes and invalid values."""
        lists = _parse_vectors(rows.column(self.name, self.column), self.size, rows.missing.texts)
        lengths = np.diff(lists.offsets)
        has_size = lengths == self.size
        problem = Reason(f"is no list of {self.size} numbers", ReasonCode.INVALID_VECTOR)
        rows.reject(~has_size & (lengths > 0), self.name, self.column, problem)

        # `values` has a row for each record whose list has the right size.
        all_values = parse_numbers(lists.values).values
        values = all_values[np.repeat(has_size, lengths)].reshape(-1, self.size)
        usable = has_size.copy()
        usable[has_size] = (np.abs(values) <= LARGEST_INPUT).all(axis=1)
        problem = Reason(
            f"has a value that is no number, or beyond {LARGEST_INPUT:g}", ReasonCode.INVALID_VECTOR
        )
        rows.reject(has_size & ~usable, self.name, self.column, problem)

        values = values[usable[has_size]]
        if self.unit_length:
            length = np.linalg.norm(values, axis=1, keepdims=True)
            values /= np.where(length > 0, length, 1.0)
        vectors = np.full((rows.size, self.size), np.nan, np.float32)
        vectors[usable] = values
        return vectors


def _parse_vectors(column: Column, size: int, missing: tuple[str, ...]) -> ListColumn:
    """Convert a column in any supported vector format to a list of values per row."""
    raw: Any = to_simplest_type(column)
    if pt.is_struct(raw.type) and {field.name for field in raw.type} == _SPARK_VECTOR:
        raw = pa.array(
            [_spark_vector_to_list(value, size) for value in raw.to_pylist()],
            pa.list_(pa.float64()),
        )
    if is_list(raw.type) and is_list(raw.type.value_type):
        return _unwrap_batches(raw)

    # A string in a list may hold several numbers, so the strings are joined and then split like a printed vector.
    is_list_of_strings = is_list(raw.type) and pt.is_string(raw.type.value_type)
    if is_list_of_strings and not raw.values.null_count:
        raw = pc.binary_join(raw, " ")
    if pt.is_string(raw.type):
        raw = _split_printed_vectors(raw, missing)
    return as_lists(raw)


def _unwrap_batches(column: Column) -> ListColumn:
    """Unwrap the batches of one vector that encoders return, so that [[0.1, 0.2]] becomes [0.1, 0.2].

    An empty batch becomes an empty list. A batch of several vectors becomes [null], which is rejected.
    """
    batches = as_lists(column)
    counts = np.diff(batches.offsets)
    vectors = as_lists(take_rows(batches.values, np.where(counts == 1, batches.offsets[:-1], -1)))

    lengths = np.where(counts > 1, 1, np.diff(vectors.offsets))
    # The index -1 gives null. It remains only for the single entry of each larger batch.
    places = np.full(lengths.sum(), -1)
    places[np.repeat(counts == 1, lengths)] = np.arange(len(vectors.values))
    return ListColumn(np.append(0, lengths.cumsum()), take_rows(vectors.values, places))


def _split_printed_vectors(texts: Any, missing: tuple[str, ...]) -> Any:
    """Split a column of strings such as "array([0.1, 0.2])" into lists of the numbers' strings."""
    if pc.any(pc.match_substring(texts, "(")).as_py():
        texts = pc.replace_substring_regex(texts, _SCALAR_REPR, r"\1")
        texts = pc.replace_substring_regex(texts, _REPR, "")

    bare = trim_and_nullify_blanks(pc.utf8_trim(texts, "[]{}() \t\r\n"))
    absent = pc.is_in(bare, value_set=pa.array(missing, pa.string()))
    cleaned: Any = pc.if_else(absent, pa.scalar(None, pa.string()), bare)
    return pc.split_pattern_regex(cleaned, r"\s*[,;|]\s*|\s+")


def _spark_vector_to_list(vector: Mapping[str, Any] | None, size: int) -> Any:
    """Return a Spark ML vector as a dense list, or [NaN] if a sparse vector has an invalid size or indices."""
    if vector is None:
        return None
    if vector["indices"] is None:  # a dense vector
        return vector["values"]

    indices = vector["indices"]
    values = vector["values"] or []
    by_index = dict(zip(indices, values, strict=False))
    has_one_value_per_index = len(by_index) == len(indices) == len(values)
    is_well_formed = vector["size"] == size and has_one_value_per_index
    if not is_well_formed or not all(index in range(size) for index in by_index):
        return [np.nan]
    return [by_index.get(index, 0.0) for index in range(size)]


@section
class EncodedText(_VectorFeature):
    """Text, such as a title, that a sentence encoder turns into a vector. Requires the `text` extra."""

    kind = "text"

    name: str
    column: str
    encoder: Text = key(
        "Sentence encoder to use: a model name on the Hugging Face Hub, or a folder with "
        "tokenizer.json and onnx/model.onnx.",
        "models/minilm",
        default=DEFAULT_ENCODER,
    )
    size: int = key(
        "Number of dimensions of the encoder's output.", 768, ge=1, le=_LARGEST_SIZE, default=384
    )
    attribute_of: Name | None = attribute_of_field()
    # The base directory for a relative encoder path.
    folder: str = ""
    revision: Text | None = key(
        "Commit or tag of the encoder on the Hugging Face Hub. If null, the commit recorded in the "
        "checkpoint store is used; a new store uses the cached or latest commit.",
        "v1.0",
        default=None,
    )
    prompt: str | None = key(
        "Prefix added to each text before encoding. If null, the encoder's default prompt is used, if "
        "it has one.",
        "passage: ",
        default=None,
    )
    max_tokens: int | None = key(
        "Maximum number of tokens encoded per text. If null, the encoder's own limit is used, up to 512.",
        64,
        ge=2,
        le=8_192,
        default=None,
    )
    unit_length: bool = key(
        "Whether to scale each vector to unit length, even if the encoder does not.",
        False,
        default=True,
    )
    # Set by with_pinned_encoder(); see EncoderSpec.
    commit: str | None = None
    checksum: str | None = None
    is_legacy: bool = False

    @property
    def dependencies(self) -> tuple[str, ...]:
        return (self.encoder if self.revision is None else f"{self.encoder}@{self.revision}",)

    def with_folder(self, folder: Path) -> Self:
        return replace(self, folder=str(folder))

    def identity_settings(self) -> dict[str, Any]:
        """Return the settings for the fingerprint, with the encoder's configuration as a checksum."""
        kept = ["name", "column", "encoder", "size", "attribute_of"]
        if not self.is_legacy:
            kept.append("checksum")
        return {
            name: value
            for name, value in DenseFeature.identity_settings(self).items()
            if name in kept
        }

    def checkpointed_settings(self) -> dict[str, str]:
        pin = {"commit": self.commit, "checksum": self.checksum}
        pin["pooling"] = "mean" if self.is_legacy else "declared"
        return DenseFeature.checkpointed_settings(self) | {
            name: value for name, value in pin.items() if value
        }

    def with_pinned_encoder(self, stored: Mapping[str, str] | None) -> Self:
        """Return the feature with its encoder pinned to one version.

        stored: The feature's settings in the checkpoint store, or None to pin the currently available
            version.

        Raises FeatureError if the encoder differs from the stored one, or ModelError if it cannot load.
        """
        if stored is None:
            files = locate_encoder_files(self.encoder_spec())
            pinned = replace(self, commit=files.revision, checksum=files.checksum)
            pinned.load()  # a store must not record an encoder that does not work
            return pinned

        is_legacy = stored.get("pooling") != "declared"
        commit = stored.get("commit")
        checksum = stored.get("checksum")
        has_other_encoder = stored.get("encoder") != self.encoder
        was_never_pinned = not is_legacy and not checksum
        # In both cases, there is no version to keep. The comparison with the store reports another encoder.
        if has_other_encoder or was_never_pinned:
            return self

        # From here on, only a legacy store can lack a checksum. It must keep the default settings.
        pinned = replace(self, commit=commit, checksum=checksum, is_legacy=is_legacy)
        has_default_settings = self.prompt is None and self.max_tokens is None and self.unit_length
        if not checksum and not has_default_settings:
            raise pinned.mismatch_error()

        # Compare the stored version's cached files with the checksum, or those of another revision that the job names.
        if self.revision in (None, commit):
            try:
                files = locate_encoder_files(pinned.encoder_spec(), download=False)
            except ModelError:
                return pinned  # not every process encodes texts, and those that do check the files
        else:
            files = locate_encoder_files(replace(pinned.encoder_spec(), revision=self.revision))
        if checksum not in (None, files.checksum):
            raise pinned.mismatch_error()

        if is_legacy and self.encoder != DEFAULT_ENCODER:
            logger.warning(
                "feature %s still uses mean pooling over the first %d tokens, because its store was "
                "trained that way. To use the pooling that %s declares, start once with --reset %s",
                self.name,
                FALLBACK_TOKENS,
                self.encoder,
                self.name,
            )
        return replace(pinned, commit=commit or files.revision, checksum=files.checksum)

    def mismatch_error(self) -> FeatureError:
        """Return the error for an encoder that differs from the one the model was trained with."""
        at = "" if self.commit is None else f" (revision {self.commit})"
        return FeatureError(
            self.name,
            f"the files or settings of encoder {self.encoder} differ from those that the store was trained with{at}; restore them, "
            f"or train the feature again with --reset {self.name}",
        )

    def encoder_spec(self) -> EncoderSpec:
        return EncoderSpec(
            name=self.encoder,
            folder=self.folder,
            revision=self.commit or self.revision,
            prompt=self.prompt,
            max_tokens=self.max_tokens,
            unit_length=self.unit_length,
            is_legacy=self.is_legacy,
            checksum=self.checksum,
        )

    def check_request(self, rows: InputRows) -> None:
        new = self.load().count_uncached(self._distinct_texts(rows)[0])
        if new > _MOST_NEW_TEXTS:
            raise FeatureError(
                self.name,
                f"the request has {new:,} texts that this server has not encoded yet; send at most "
                f"{_MOST_NEW_TEXTS} new texts per request, or store them per ID with attribute_of",
            )

    def read_vectors(self, rows: InputRows) -> F32:
        """Encode the texts. Raises ModelError if the encoder is unavailable or has the wrong output size."""
        distinct, codes = self._distinct_texts(rows)
        # The last row stays NaN. An example without a text has the code -1, which selects that row.
        vectors = np.full((len(distinct) + 1, self.size), np.nan, np.float32)
        for index, text in enumerate(distinct):
            if text not in rows.missing.texts:
                vectors[index] = self.load().encode(text)
        return vectors[codes]

    def _distinct_texts(self, rows: InputRows) -> tuple[list[Any], I64]:
        """Return the distinct texts, and each row's index among them or -1."""
        column, failed = as_strings(rows.scalar_column(self.name, self.column))
        if failed is not None:
            rows.reject(failed, self.name, self.column, NOT_TEXT)
        distinct, codes = dictionary_encode(trim_and_nullify_blanks(column))
        return distinct.to_pylist(), codes

    def load(self) -> TextEncoder:
        """Return the cached text encoder. Raises if it cannot load or has the wrong output size."""
        from trilith.model.encoder.text_encoder import load_text_encoder

        encoder = load_text_encoder(self.encoder_spec())
        if encoder.size != self.size:
            raise FeatureError(
                self.name,
                f"{self.encoder} outputs {encoder.size} dimensions; set size: {encoder.size}",
            )
        return encoder


@dataclass(frozen=True)
class StoredVectors(AttributeEnricher):
    """Fills in missing `attribute_of` vectors from the last vector stored for each ID.

    begins: The index of each vector's first dense input.
    """

    features: tuple[DenseFeature, ...]
    begins: tuple[int, ...]
    expires: bool = False

    table = "@vectors"
    rule = KeepLatest()
    crosses = ()

    @classmethod
    def from_spec(cls, spec: FeatureSpec, *, expires: bool) -> Self:
        features = tuple(
            feature for feature in spec.dense if feature.is_vector and feature.attribute_of
        )
        return cls(
            features,
            tuple(spec.layout.dense_slices[feature.name].start for feature in features),
            expires,
        )

    @property
    def width(self) -> int:
        return 1 + max(feature.size for feature in self.features) + ORDER_WORDS

    def fill(self, examples: Examples, keys: Keys, rows: F32, pull: Pull) -> Enriched:
        del pull
        updates = np.zeros_like(rows)
        views = self._vector_views(examples.writable_dense())
        for feature, vectors, places in zip(self.features, views, keys.places, strict=True):
            # A cleared vector is stored as zeros, whereas a missing one is NaN and is filled in.
            vectors[examples.batch.cleared_mask(feature.name)] = 0
            lacks = np.isnan(vectors[:, 0])
            # A row holds its time, the vector, and a sort key.
            values = slice(1, 1 + vectors.shape[1])
            # An example's `source` is 0 for its stored row, i + 1 for example i of this batch, or -1 for no value. The
            # rows `new` get the vectors of the examples `written`.
            source, new, written = locate_latest_values(examples, places, ~lacks, rows, updates)

            from_row = lacks & (source == 0)
            from_example = lacks & (source > 0)
            vectors[lacks & (source < 0)] = 0
            vectors[from_row] = rows[places[from_row], values]
            vectors[from_example] = vectors[source[from_example] - 1]
            updates[new, values] = vectors[written]
        return Enriched(keys.fids, rows, updates)

    def logged_columns(self, batch: Batch) -> Mapping[str, Column]:
        pairs = zip(self.features, self._vector_views(batch.dense), strict=True)
        ends = np.arange(batch.size + 1)
        return {
            served_column_name(feature): ListColumn(
                ends * feature.size, pa.array(vectors.flatten())
            ).column
            for feature, vectors in pairs
        }

    def with_served_values(self, batch: Batch, rows: InputRows) -> Batch:
        dense = batch.dense.copy()
        for feature, vectors in zip(self.features, self._vector_views(dense), strict=True):
            name = served_column_name(feature)
            if rows.has_typed_column(name):
                reader = Vector(feature.name, name, feature.size, unit_length=False)
                served = reader.read_vectors(rows)
                np.copyto(vectors, served, where=~np.isnan(served))
            vectors[np.isnan(vectors[:, 0])] = 0
        return replace(batch, dense=dense)

    def _vector_views(self, dense: F32) -> list[F32]:
        """Return a view of each vector feature's columns in the dense input matrix."""
        pairs = zip(self.features, self.begins, strict=True)
        return [dense[:, begin : begin + feature.size] for feature, begin in pairs]
