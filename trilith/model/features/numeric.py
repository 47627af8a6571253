"""Numeric features, either as a dense input or bucketized into an ID."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_args

import numpy as np

from trilith.base.reasons import Reason, ReasonCode
from trilith.base.section import Name, bounded, key, section
from trilith.model.batch import FidColumn
from trilith.model.columns.formatted_numbers import (
    NUMBER_FORMAT,
    ambiguous_number_mask,
    remove_units,
)
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.time_patterns import compile_time_pattern
from trilith.model.errors import FeatureError
from trilith.model.features.feature import (
    DEFAULT_TABLE,
    DenseFeature,
    FidFeature,
    attribute_of_field,
    format_exact_number,
)
from trilith.model.features.rows import NOT_A_NUMBER
from trilith.model.fids import integer_fids, missing_fid, slot_prefix

if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Self

    from trilith.base.arrays import F32, F64, I64, Bool
    from trilith.model.columns.arrow import Column
    from trilith.model.columns.numbers import NumericColumn
    from trilith.model.features.rows import InputRows

Transform = Literal["none", "log1p", "signed_log1p", "sqrt"]
Buckets = Literal["log2", "criteo"]
# The range that float32 can hold with headroom for an update.
_Number = Annotated[float, bounded(ge=-1e30, le=1e30)]

STANDARDIZED = "standardized"
# The largest dense input. Times a weight of 1,000, it reaches the largest gradient that shards accept
# (ps.gradients.GRADIENT_LIMIT). A larger input would get the whole batch rejected.
LARGEST_INPUT = 1e12
# The limit for normalized inputs, whose quantiles are pushed like gradients.
_LARGEST_NUMBER = 1e14
# log1p diverges near here, so normalized features continue below this with a mirrored logarithm.
_LOG1P_EDGE = -0.999
# This many significant digits tell any two float32 apart.
_FLOAT32_DIGITS = 9
# Advice for values outside a transform's domain.
_DOMAIN_ADVICE = {"log1p": "; signed_log1p takes it", "sqrt": "; signed_log1p takes it"}
_NO_DEFAULT = Reason("is missing and has no default", ReasonCode.NO_DEFAULT)
_TWO_READINGS = Reason(
    "is a number with two readings, such as 1,234 or (5); write 1234, 1.234 or -5",
    ReasonCode.AMBIGUOUS_NUMBER,
)
# The largest magnitude of a bucket number, so that it fits an integer identity.
_LARGEST_BUCKET = 2.0**47
# Returns bucket boundaries that are rounded like the values, by the job's FractionRules (InputRows.missing).
_cached_boundaries = cache(lambda rules, boundaries: rules.round(boundaries))


@section
class Numeric(DenseFeature):
    """A numeric feature, given to the model as a dense input without an embedding.

    By default, it is quantile-normalized from the stream, so units, outliers, IDs and timestamps do no harm.
    With squared loss, it is standardized instead, which preserves linear relationships.
    If `mean` or `scale` is set, the input is (transform(x) - mean) / scale instead.
    """

    kind = "numeric"
    reads = "number"
    is_elementwise = True

    name: str
    column: str
    transform: Transform = key(
        "Transform applied to the value before scaling. `signed_log1p` also accepts negative values.",
        "log1p",
        default="none",
    )
    mean: _Number | None = key(
        "Mean to subtract from the transformed value. If null, it is 0 when `scale` is set; otherwise "
        "the scaling is learned.",
        3.2,
        default=None,
    )
    scale: float | None = key(
        "Divisor for the centered value, usually its standard deviation. If null, it is 1 when `mean` "
        "is set; otherwise the scaling is learned.",
        1.5,
        ge=1e-30,
        le=1e30,
        default=None,
    )
    missing: _Number | None = key(
        "Number to use when the value is missing. If null, the median is used when the scaling is "
        "learned; otherwise the record is quarantined.",
        0,
        default=None,
    )
    date_format: str | None = key(
        "Reads dates as seconds since 1970: `iso`, `excel` or a strptime pattern. ISO 8601 dates, years and seconds "
        "are accepted with each. If null, the column holds numbers.",
        "%d/%m/%Y",
        default=None,
    )
    # Whether the scaling is learned. If not, mean defaults to 0 and scale to 1.
    normalised: bool = False
    standardised: bool = False  # whether the learned scaling is linear
    attribute_of: Name | None = attribute_of_field()
    number_format: str | None = key(
        "Reads numbers with a unit: `#,###.#` or `#.###,#`, with the unit before or after it. Plain "
        "numbers are accepted too, and other units are invalid. If null, numbers have no unit.",
        "#,###.# km",
        default=None,
    )
    ignore_invalid: bool = key(
        "Whether a value that is not a number counts as missing. If not, its record is rejected.",
        True,
        default=False,
    )

    def __post_init__(self) -> None:
        if self.number_format and (
            self.date_format or not NUMBER_FORMAT.fullmatch(self.number_format)
        ):
            raise FeatureError(
                self.name, "write number_format like '#,###.# km', without date_format"
            )

        if self.attribute_of is not None and self.missing is None and not self.normalised:
            raise FeatureError(
                self.name,
                f"this feature is an attribute of {self.attribute_of!r} with fixed scaling, so it needs "
                "a default; set one (such as missing: 0), or remove mean and scale",
            )

        if self.date_format not in (None, "iso", "excel"):
            try:
                compile_time_pattern(self.date_format or "")
            except ValueError as error:
                raise FeatureError(self.name, f"date_format: {error}") from error

        if self.transform not in get_args(Transform):
            raise FeatureError(
                self.name,
                f"unknown transform {self.transform!r}; use {', '.join(get_args(Transform))}",
            )
        if self.mean is not None and not math.isfinite(self.mean):
            raise FeatureError(self.name, f"mean {self.mean} is not a finite number")
        if self.scale is not None and not (math.isfinite(self.scale) and self.scale > 0):
            raise FeatureError(self.name, f"scale {self.scale} is not a number above 0")

        if self.missing is not None:
            default = self.to_model_input(np.array(self.missing))
            if not np.abs(default) <= LARGEST_INPUT:
                raise FeatureError(
                    self.name,
                    f"the default `missing: {self.missing}` is out of range after the "
                    f"{self.transform} transform",
                )

    @classmethod
    def from_settings(cls, settings: Mapping[str, Any], *, is_unscaled: bool) -> Self:
        has_no_scaling = settings["mean"] is None and settings["scale"] is None
        return cls(**settings, normalised=has_no_scaling and not is_unscaled)

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.column,)

    @property
    def is_required(self) -> bool:
        return self.missing is None and self.attribute_of is None

    def identity_settings(self) -> dict[str, Any]:
        settings = DenseFeature.identity_settings(self)
        settings["mean"] = 0.0 if self.mean is None else self.mean
        settings["scale"] = 1.0 if self.scale is None else self.scale
        del settings["date_format"], settings["number_format"], settings["ignore_invalid"]
        for flag in ("normalised", "standardised"):
            if not settings[flag]:
                del settings[flag]
        return settings

    def checkpointed_settings(self) -> dict[str, str]:
        # The default for missing values does not change what any weight means.
        if self.standardised:
            return {"column": self.column, "transform": self.transform, "scale": STANDARDIZED}
        if self.normalised:
            return {"column": self.column, "scale": "learned"}
        return {
            "column": self.column,
            "transform": self.transform,
            "mean": format_exact_number(self.mean or 0.0),
            "scale": format_exact_number(1.0 if self.scale is None else self.scale),
        }

    @property
    def neutral_input(self) -> float:
        # NaN maps to the median.
        return math.nan if self.normalised else 0.0

    def raw_values(self, rows: InputRows) -> Column:
        """Return the feature's column, with any dates as seconds and without units."""
        column = rows.scalar_column(self.name, self.column)
        if self.date_format is None:
            return remove_units(column, self.number_format) if self.number_format else column
        from trilith.model.columns.dates import dates_to_seconds

        return dates_to_seconds(column, self.date_format)

    def numbers(self, rows: InputRows) -> NumericColumn:
        """Return the values before their transform."""
        if self.date_format is None and not self.number_format:
            numbers = rows.numeric_column(self.name, self.column)
        else:
            numbers = parse_numbers(self.raw_values(rows), rows.missing)
        return replace(numbers, unreadable=None) if self.ignore_invalid else numbers

    def extract(self, rows: InputRows) -> F32:
        """Return the inputs as float32[n], 0 for rejected rows. Raises FeatureError for a missing column.

        With fixed scaling, a row is rejected if its value is invalid, infinite, above LARGEST_INPUT after
        scaling, or missing without a default. With learned scaling, a missing value is NaN (the median), and
        any finite value is accepted. Values below the transform's domain rank below all others.
        """
        numbers = self.numbers(rows)

        # A value's 32-bit and 64-bit forms should give the same input, so the job's rules may round it to float32
        # first. A value without a transform or scale does not need that, because its input is a float32 anyway.
        # With a mean, rounding would lose the later digits that the subtraction uncovers.
        is_transformed = self.transform != "none" or self.scale
        if is_transformed and not self.mean:
            numbers = replace(numbers, values=rows.missing.round(numbers.values))
        if self.date_format is not None and numbers.unreadable is not None:
            problem = f"is not a date in date_format {self.date_format}"
            rows.reject(numbers.unreadable, self.name, self.column, problem)

        if self.normalised:
            inputs = self._clip_inputs(rows, numbers)
        else:
            inputs = self._scale_inputs(rows, numbers)
        if self.attribute_of is None:
            return inputs
        # model.features.attributes fills in the missing values.
        return np.where(numbers.missing_mask, np.float32(np.nan), inputs)

    @property
    def default_input(self) -> float:
        if self.missing is None:
            return self.neutral_input
        return float(self.to_model_input(np.array(self.missing)))

    def estimate_raw_values(self, inputs: F32) -> F64:
        """Estimate raw values from model inputs, choosing the shortest decimal that gives each input."""
        with np.errstate(all="ignore"):
            transformed = inputs.astype(np.float64) * (self.scale or 1.0) + (self.mean or 0.0)
            shortest = estimates = self._invert_transform(transformed)
            exponents = np.floor(np.log10(np.abs(estimates)))

            # Round to ever fewer significant digits. Only positive powers of ten are exact, so use two factors.
            for digits in range(_FLOAT32_DIGITS, -1, -1):
                # For example, 123.456 has the exponent 2, so 4 digits leave it 1 decimal.
                decimals = digits - 1 - exponents
                up = 10.0 ** np.maximum(decimals, 0)
                down = 10.0 ** np.maximum(-decimals, 0)
                rounded = np.round(estimates * up / down) * down / up
                shortest = np.where(self.to_model_input(rounded) == inputs, rounded, shortest)
        return shortest

    def _invert_transform(self, values: F64) -> F64:
        """Undo _apply_transform(), including its extensions beyond a transform's domain."""
        if self.transform == "none":
            return values
        if self.transform == "log1p":
            below = np.log1p(_LOG1P_EDGE) - values
            extended = _LOG1P_EDGE - np.expm1(below)
            return np.where(self.normalised & (below > 0), extended, np.expm1(values))
        sizes = np.square(values) if self.transform == "sqrt" else np.expm1(np.abs(values))
        return np.copysign(sizes, values)

    def _scale_inputs(self, rows: InputRows, numbers: NumericColumn) -> F32:
        """Return the inputs of a feature with fixed scaling. Rows with invalid values are rejected and get 0."""
        out = self.to_model_input(numbers.values)
        good = np.abs(out) <= LARGEST_INPUT  # False for NaN
        if good.all():
            return out

        if self.missing is not None:
            absent = numbers.missing_mask
            out = np.where(absent, self.to_model_input(np.array(self.missing)), out)
            good |= absent
        _reject_invalid_numbers(
            self.name, self.column, rows, numbers, ~good, _DOMAIN_ADVICE.get(self.transform, "")
        )
        return np.where(good, out, np.float32(0))

    def _clip_inputs(self, rows: InputRows, numbers: NumericColumn) -> F32:
        """Return the inputs of a feature with learned scaling, clipping very large values."""
        values = numbers.values
        if self.missing is not None:
            values = np.where(numbers.missing_mask, self.missing, values)
        out = self.to_model_input(np.clip(values, -_LARGEST_NUMBER, _LARGEST_NUMBER))
        bad = np.isinf(values) | (np.isnan(out) & ~numbers.missing_mask)
        if bad.any():
            _reject_invalid_numbers(self.name, self.column, rows, numbers, bad)
        return out

    def to_model_input(self, values: F64) -> F32:
        with np.errstate(all="ignore"):
            values = self._apply_transform(values)
            if self.mean:
                values = values - self.mean
            if self.scale is not None:
                values = values / self.scale
            return values.astype(np.float32)

    def _apply_transform(self, values: F64) -> F64:
        """Apply the transform. For a normalized feature, it is extended to be monotonic over all numbers."""
        if self.transform == "signed_log1p":
            return np.copysign(np.log1p(np.abs(values)), values)
        if self.transform == "none":
            return values

        transformed: F64 = np.log1p(values) if self.transform == "log1p" else np.sqrt(values)
        edge = _LOG1P_EDGE if self.transform == "log1p" else 0.0
        if not self.normalised or not (values < edge).any():
            return transformed
        # Below the edge, the curve is mirrored: sqrt gives -sqrt(-x), and log1p falls by log1p(edge - x).
        if self.transform == "sqrt":
            return np.where(values < edge, -np.sqrt(-values), transformed)
        return np.where(values < edge, np.log1p(edge) - np.log1p(edge - values), transformed)


@section
class Bucketised(FidFeature):
    """A numeric column bucketized into a categorical feature. Set either `boundaries` or `buckets`."""

    kind = "bucketised"
    reads = "number"
    is_elementwise = True

    name: str
    column: str
    slot: int
    boundaries: tuple[_Number, ...] | None = key(
        "Bucket boundaries, in increasing order.", [15, 30, 60], min_length=1, default=None
    )
    buckets: Buckets | None = key(
        "Logarithmic bucketing scheme. `log2` makes one bucket per power of 2. `criteo` uses the "
        "squared logarithm, as is usual for the Criteo dataset.",
        "log2",
        default=None,
    )
    table: str = DEFAULT_TABLE

    def __post_init__(self) -> None:
        slot_prefix(self.name, self.slot)
        if (self.boundaries is None) == (self.buckets is None):
            raise FeatureError(self.name, "set exactly one of boundaries and buckets")
        if self.buckets is not None and self.buckets not in get_args(Buckets):
            raise FeatureError(
                self.name,
                f"unknown bucketing scheme {self.buckets!r}; use one of "
                f"{', '.join(get_args(Buckets))}",
            )
        if self.boundaries is not None:
            edges = np.asarray(self.boundaries, np.float64)
            if not (len(edges) and np.isfinite(edges).all() and (np.diff(edges) > 0).all()):
                raise FeatureError(self.name, "boundaries must be finite and strictly increasing")
            object.__setattr__(self, "boundaries", tuple(float(edge) for edge in edges))

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.column,)

    def checkpointed_settings(self) -> dict[str, str]:
        edges = ", ".join(map(format_exact_number, self.boundaries or ()))
        return {"column": self.column, "buckets": self.buckets or f"[{edges}]"}

    def extract(self, rows: InputRows, done: Mapping[str, FidColumn]) -> FidColumn:
        """Return the bucket IDs. Missing values get the missing ID; invalid or infinite ones are rejected.

        Raises FeatureError if the column is missing.
        """
        del done
        numbers = rows.numeric_column(self.name, self.column)
        prefix = slot_prefix(self.name, self.slot)
        finite = np.isfinite(numbers.values)
        if finite.all():
            return FidColumn(integer_fids(prefix, self._bucket_indices(rows, numbers.values)))

        _reject_invalid_numbers(
            self.name, self.column, rows, numbers, ~finite & ~numbers.missing_mask
        )
        fids = integer_fids(prefix, self._bucket_indices(rows, np.where(finite, numbers.values, 0)))
        fids[~finite] = missing_fid(prefix)
        return FidColumn(fids)

    def _bucket_indices(self, rows: InputRows, values: F64) -> I64:
        """Return the bucket numbers (int64[n]) of finite values.

        With boundaries, bucket i holds boundaries[i - 1] <= x < boundaries[i]. log2 is floor(log2(1 + |x|))
        with the sign of x. criteo is floor(log(x)^2) + 3 for x > 2, else floor(x) (Juan et al. 2014).
        """
        values = rows.missing.round(values)
        if self.boundaries is not None:
            edges: F64 = _cached_boundaries(rows.missing, self.boundaries)
            indices: I64 = edges.searchsorted(values, side="right")
            return indices
        if self.buckets == "log2":
            size = np.floor(np.log2(1.0 + np.abs(values)))
            return np.asarray(np.copysign(size, values), np.int64)
        small = np.clip(np.floor(values), -_LARGEST_BUCKET, 2.0)
        large = np.floor(np.square(np.log(np.maximum(values, 1.0)))) + 3.0
        return np.asarray(np.where(values > 2.0, large, small), np.int64)


def _reject_invalid_numbers(
    feature: str, column: str, rows: InputRows, numbers: NumericColumn, bad: Bool, instead: str = ""
) -> None:
    """Reject the rows in `bad`, each with a reason for its invalid number. `instead` suggests a transform.

    A row keeps the first reason that it gets, so the reasons go from specific to general.
    """
    if numbers.unreadable is not None:
        unreadable = bad & numbers.unreadable
        if unreadable.any():
            two_readings = ambiguous_number_mask(rows.column(feature, column), unreadable)
            rows.reject(two_readings, feature, column, _TWO_READINGS)
        rows.reject(unreadable, feature, column, NOT_A_NUMBER)

    rows.reject(bad & numbers.missing_mask, feature, column, _NO_DEFAULT)

    def reject_out_of_range(where: Bool, problem: str) -> None:
        rows.reject(bad & where, feature, column, Reason(problem, ReasonCode.OUT_OF_RANGE))

    reject_out_of_range(np.isinf(numbers.values), "is infinite")
    large = np.abs(numbers.values) > LARGEST_INPUT
    reject_out_of_range(large, f"is beyond {LARGEST_INPUT:g}; scale it, or use log1p")
    if instead:
        negative = numbers.values < 0
        reject_out_of_range(negative, f"is a number that the transform cannot take{instead}")
    reject_out_of_range(bad, f"is beyond {LARGEST_INPUT:g} once scaled; give a larger scale")
