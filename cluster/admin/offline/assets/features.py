"""Convert raw feature values to the inputs of an exported ONNX model. inputs.json describes the features.

Examples hold JSON values. They must also include the values that a Trilith server would add: computed
columns, text embeddings, event_ts_us for time features, and statistics, histories and attributes (named
as in logged impressions).

Each value is interpreted as in Trilith, or raises ValueError. Some formats that Trilith accepts, such as "$5"
or a list inside a string, are not supported.

The conversion uses these members of inputs.json:
    ids, numbers       the settings of each ID feature and each numeric feature, by name
    tables, seed       each table's Parquet file, served precision and initializer; the initializers' seed
    pairs              the keys and the file of the pair counts, or null
    held               constant values, by feature name, which replace those of the examples
    computed           the columns that a server computes from others
    missing            the strings that stand for a missing ID; missing_numbers has those for a missing number
    rounds_fractions   whether fractions are rounded to float32 before they become IDs or inputs
"""

import json
import math
import re
from bisect import bisect_right
from collections.abc import Mapping
from contextlib import contextmanager
from datetime import datetime, timedelta, timezone
from functools import cache, reduce
from itertools import product
from pathlib import Path
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from xxhash import xxh3_64_intdigest

HERE = Path(__file__).parent
INPUTS = json.loads((HERE / "inputs.json").read_text(encoding="utf-8"))
DELETED = {*json.loads((HERE / "model.json").read_bytes())["deleted"]}
STRANGER_SALT = 0xD6E8FEB86659  # turns a deleted ID into one that the model has never seen

# A feature ID (fid) is a 64-bit word: the feature's slot, followed by the 48-bit identity of a value.
WORD = (1 << 64) - 1
IDENTITY = (1 << 48) - 1
GOLDEN = 0x9E3779B97F4A7C15  # 2**64 divided by the golden ratio
LARGEST_INPUT = 1e12
LARGEST_NUMBER = 1e14

NUMBER = re.compile(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]+)?")
GROUPED_NUMBER = re.compile(r"[-+]?([1-9]\d{0,2}([,'\s]\d{2,3})*[,'\s]\d{3}|\d+)(\.\d+)?")
# A list entry that has its own weight, such as sports:0.7.
WEIGHTED_ID = re.compile(r"^(.+)[:=] ?([-+]?[\d.]+(?:[eE][-+]?\d+)?)$")
# A string that Trilith never reads as a number. Three letters may be a currency's code.
WORD_ID = re.compile(r"(?!(true|false|inf|infinity)$|[a-z]{3}[^a-z])[a-z][\w-]*", re.IGNORECASE)
# A large float, as C, Python and Java print it.
EXPONENT = re.compile(r"-?[0-9]((\.[0-9]+)?e\+[0-9]{2,3}|\.[0-9]+E[0-9]{1,3})")
FRACTION = re.compile(r"-?(?:(?:0|[1-9][0-9]{0,6})\.([0-9]+)|[1-9](?:\.[0-9]+)?[eE]-[0-3]?[0-9])")
# A string that Trilith may read as a list or an object.
BRACKETED = re.compile(r"\s*(array\(|set\(|frozenset\(|deque\(|[\[{(])")


def fids_of(name, example):
    """Return an example's feature IDs for the feature `name`. Raises ValueError."""
    feature = INPUTS["ids"][name]
    kind = feature["kind"]
    prefix = feature["slot"] << 48
    # A cross has one ID for each combination of its members' IDs, which are hashed together from left to right.
    if kind == "cross":
        members = product(*(fids_of(member, example) for member in feature["of"]))

        def combine(left, right):
            return prefix | (_hash((_hash(left) * GOLDEN) ^ right) & IDENTITY)

        return [reduce(combine, combination) for combination in members]

    with _blaming(name):
        if kind == "history":
            history = _several(_needed(example, f"{name} as served"), separator=None)
            values = history[: feature["longest"]]
        elif kind in ("hour_of_day", "day_of_week"):
            time = _local_time(feature, _needed(example, "event_ts_us"))
            return [prefix | (time.hour if kind == "hour_of_day" else time.weekday())]
        elif kind == "bucketised":
            return [prefix | _identity(_bucket(feature, _number(_value(feature, example))))]
        elif kind in ("multi_valued", "sequence"):
            values = [value for value, _ in entries_of(feature, example)]
        else:
            values = [_single(_value(feature, example))]

        fids = [prefix | _identity(_text(value)) for value in values]
        if kind == "history":
            return fids
        # A deleted ID gets the embedding of an unknown ID.
        return [fid ^ STRANGER_SALT if fid in DELETED else fid for fid in fids]


def entries_of(feature, example):
    """Return the (value, weight) pairs of a list, with a sequence's latest first. Raises ValueError."""
    leading, values, weights = _parallel_lists(feature, example)
    if not len(leading) == len(values) == len(weights):
        raise ValueError("its parallel lists or weights differ in length")

    entries = []
    padding = None if feature.get("padding") is None else _text(feature["padding"])
    for leading_id, value, weight in zip(map(_text, leading), values, weights, strict=True):
        is_list_missing = not leading_id and len(values) == 1
        if leading_id == padding or is_list_missing:
            continue
        number = _number(weight, missing=())
        is_valid = abs(number) <= LARGEST_INPUT
        if _text(value) and not is_valid:
            raise ValueError(f"the weight {weight!r} is not a number up to {LARGEST_INPUT:g}")
        entries.append((value, number if is_valid else 0))

    if feature.get("oldest_first"):
        entries.reverse()
    entries = entries[: feature["longest"]]
    if feature.get("keeps_gaps"):
        return entries
    return [(value, weight) for value, weight in entries if _text(value)]


def _parallel_lists(feature, example):
    """Return a list feature's leading IDs, values and weights.

    The leading IDs mark the padding. They are the values themselves, unless the feature follows another list.
    """
    raw = _value(feature, example)
    has_inline_weights = feature["weighted"] and feature["weights"] == feature["column"]
    if has_inline_weights and isinstance(raw, dict):
        raw = [f"{name}:{weight}" for name, weight in raw.items() if weight is not None]

    leading = values = _split(raw, feature["separator"])
    if leader := feature.get("leader"):
        leading = _split(_member(example, leader["column"]), leader["separator"])
        if not any(map(_text, values)):
            values = [None] * len(leading)
    if not feature["weighted"]:
        return leading, values, [1] * len(values)

    weights = _split(_member(example, feature["weights"]), feature["separator"])
    if has_inline_weights:
        weights = [WEIGHTED_ID.sub(r"\2", _text(value)) for value in values]
        leading = values = [WEIGHTED_ID.sub(r"\1", _text(value)) for value in values]
    elif weights in ([], [None], [""]):
        weights = [None] * len(values)
    return leading, values, weights


def numbers_of(example):
    """Return an example's numeric model inputs, with NaN for missing values. Raises ValueError."""
    inputs = []
    for name, feature in INPUTS["numbers"].items():
        if feature["kind"] == "pair count":
            # "first" is the index of the first pair count among the inputs. All of them are added there at once.
            if len(inputs) == INPUTS["pairs"]["first"]:
                inputs += _pair_counts(example, inputs)
            continue

        served = example.get(f"{name} as served")
        with _blaming(name):
            if feature["kind"] == "statistic":
                inputs.append(_statistic(feature, name, example))
            elif feature["kind"] != "numeric":
                inputs += _vector(feature, _value(feature, example))
            elif served is not None:
                # A served number is given as the bits of its float32.
                inputs.append(np.uint32(served).view(np.float32))
            elif _is_deleted_id(feature["column"], example):
                has_default = feature.get("normalised") or feature["missing"] is not None
                inputs.append(_scaled(feature, math.nan) if has_default else 0.0)
            else:
                inputs.append(_scaled(feature, _amount(feature, _value(feature, example))))
    return inputs


def _is_deleted_id(column, example):
    """Return whether a categorical feature reads a deleted ID from the column. XOR undoes the salt of fids_of()."""
    return bool(DELETED) and any(
        fids_of(name, example)[0] ^ STRANGER_SALT in DELETED
        for name, feature in INPUTS["ids"].items()
        if feature["kind"] == "categorical" and feature["column"] == column
    )


def _amount(feature, value):
    """Convert a value to a float, without the unit of the feature's number_format."""
    if feature.get("number_format") and isinstance(value, str):
        # "#" stands for digits. For example, "#,###.# km" has no prefix, the thousands separator "," and the suffix "km".
        before, separator, *_, after = map(str.strip, feature["number_format"].split("#"))
        digits = value.strip().removeprefix(before).removesuffix(after).strip()
        english = digits.translate(str.maketrans(",.", ".,")) if separator == "." else digits
        if digits != value.strip() and GROUPED_NUMBER.fullmatch(english):
            value = re.sub(r"[,'\s]", "", english)
    is_word = isinstance(value, str) and WORD_ID.fullmatch(value)
    return math.nan if is_word and feature.get("ignore_invalid") else _number(value)


def row_of(table, fid):
    """Return the trained embedding of an ID, or its initial value if it has none."""
    fids, weights = _rows(table)
    index = np.searchsorted(fids, np.uint64(fid))
    if index < len(fids) and int(fids[index]) == fid:
        return weights[index]

    rules = INPUTS["tables"][table]
    row = np.zeros(weights.shape[1], np.float32)
    if rules["kind"] == "zeros" or fid >> 48 in rules["slots_with_admission"]:
        return row

    # The initial values are random numbers that depend only on the seed and the ID.
    stream = _mix(_mix(INPUTS["seed"] + GOLDEN) ^ fid)
    for column in range(rules["leading_zeros"], len(row)):
        if rules["kind"] == "uniform":
            # The top 24 bits choose the midpoint of one of 2**24 equal intervals between -1 and 1.
            row[column] = (2 * (_mix(stream + (column + 1) * GOLDEN) >> 40) + 1) / 2**24 - 1
        else:
            # The sum of twelve centered, uniform 16-bit numbers is close to normal.
            draws = [_mix(stream + (3 * column + i) * GOLDEN) for i in (1, 2, 3)]
            uniforms = [(draw >> shift) & 0xFFFF for draw in draws for shift in (0, 16, 32, 48)]
            row[column] = sum(uniform - 32_767.5 for uniform in uniforms) / 2**16
    return row * np.float32(rules["scale"])


@cache
def _rows(table):
    """Return a table's sorted feature IDs, and their weights [IDs, width] at the served precision."""
    rules = INPUTS["tables"][table]
    rows = pq.read_table(HERE / rules["file"], columns=["fid", "last_seen", "weights"]).sort_by(
        "fid"
    )
    weights = rows["weights"].combine_chunks().flatten().to_numpy().reshape(-1, rules["width"])
    return rows["fid"].to_numpy(), _rounded(weights, rules["served_as"], rows)


def _pair_counts(example, numbers):
    """Return three inputs for each label and counted key. `numbers` are the example's other inputs.

    A key is a feature or a pair of features, its members. The table has label counts for each of its values.
    """
    fids, counts = _pair_rows()
    rows = np.zeros((len(INPUTS["pairs"]["keys"]), counts.shape[1]))
    for row, (prefix, members) in zip(rows, INPUTS["pairs"]["keys"], strict=True):
        codes = [_code(member, example, numbers) for member in members]
        first, second = [*codes, 0, 0][:2]  # a key has up to two members
        fid = np.uint64(prefix | (_mix(_mix(first) ^ second) & IDENTITY))
        index = np.searchsorted(fids, fid)
        if index < len(fids) and fids[index] == fid:
            row[:] = counts[index]

    # Row 0 counts all examples. After column 0, each label has a column of totals and one of positives.
    inputs = []
    for column in range(1, rows.shape[1], 2):
        # Scale the label's counts so that their total over all examples equals that of column 0.
        scale = rows[0, 0] / rows[0, column] if rows[0, column] else 1
        (overall_total, overall_positives), *key_counts = rows[:, column : column + 2] * scale

        # Half a positive and half a negative keep the overall rate strictly between 0 and 1.
        rate = (min(overall_positives, overall_total) + 0.5) / (overall_total + 1)
        for total, positives in key_counts:
            positives = max(positives, 0)
            negatives = max(total - positives, 0)
            prior = INPUTS["pairs"]["prior"]
            # Both quotients are equal if the key has the overall rate, so their log ratio measures its deviation.
            above = positives / rate
            below = negatives / (1 - rate)
            inputs.append(math.log1p(above) - math.log1p(below))
            # Only a numeric label has a prior. Its other two inputs are whether the key was seen, and the log ratio
            # shrunk by the prior. Those of a binary label are whether the key had a positive, and a negative.
            if prior:
                inputs += [
                    positives + negatives > 1e-3,
                    math.log((prior + above) / (prior + below)),
                ]
            else:
                inputs += [positives > 1e-3, negatives > 1e-3]
    return inputs


def _code(member, example, numbers):
    """Return the integer that stands for one member of a counted key: an ID, or a number's bucket."""
    # Only numeric members have a salt.
    if member["salt"] is None:
        return fids_of(member["name"], example)[0]
    # Adding 0.0 turns -0.0 into 0.0, so that both have the same bits.
    x = np.float32(numbers[member["column"]] + 0.0)
    ignored_bits = member["ignored_bits"]
    if np.isnan(x):
        bucket = 1 << 32  # no number reaches this bucket
    elif ignored_bits:
        bucket = int(x.view(np.uint32)) >> ignored_bits
    else:
        bucket = sum(float(x) >= edge for edge in member["edges"])
    return member["salt"] + bucket


@cache
def _pair_rows():
    """Return the sorted keys of the pair counts, and their counts [keys, width]."""
    rows = pq.read_table(HERE / INPUTS["pairs"]["file"], columns=["fid", "weights"]).sort_by("fid")
    counts = rows["weights"].combine_chunks().flatten().to_numpy()
    return rows["fid"].to_numpy(), counts.reshape(-1, INPUTS["pairs"]["width"])


def _rounded(weights, served_as, rows):
    """Quantize weights to the table's `served_as` precision, as a Trilith server does."""
    if served_as == "float16":
        return np.clip(weights, -65_504, 65_504).astype(np.float16).astype(np.float32)
    if served_as == "int8":
        # Each row has one scale, which is rounded up to a bfloat16: a float32 whose low 16 bits are zero.
        bits = (np.abs(weights).max(axis=1, keepdims=True) / np.float32(127)).view(np.uint32)
        scales = ((bits + np.uint32(0xFFFF)) & np.uint32(0xFFFF_0000)).view(np.float32)
        return np.rint(weights / np.where(scales > 0, scales, 1)) * scales
    if served_as == "q2.13":
        # Rounding is stochastic, with SplitMix64 noise from the ID, its last use and the column.
        seconds = rows["last_seen"].cast(pa.timestamp("s", "UTC")).cast(pa.int64()).fill_null(0)
        golden = np.uint64(GOLDEN)
        row_seeds = rows["fid"].to_numpy() ^ (seconds.to_numpy().astype(np.uint64) * golden)
        columns = np.arange(1, weights.shape[1] + 1, dtype=np.uint64)
        mixed = row_seeds[:, None] + columns * golden
        for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
            mixed = (mixed ^ (mixed >> np.uint64(shift))) * np.uint64(factor)
        noise = (mixed >> np.uint64(11)) * 2.0**-53  # the top 53 bits, as a number in [0, 1)
        # A weight is a 16-bit count of steps of 2**-13.
        steps = np.floor(weights * 2.0**13 + noise)
        return (np.clip(steps, -32_767, 32_767) / 2**13).astype(np.float32)
    return weights


@contextmanager
def _blaming(name):
    """Turn an error in the context into a ValueError that names the feature."""
    try:
        yield
    except (ValueError, TypeError, OverflowError) as error:
        raise ValueError(f"feature {name!r}: {error}") from None


def _member(value, column):
    """Return the value of a possibly nested column such as "user.id", or None if it is absent."""
    if not isinstance(value, Mapping):
        if isinstance(value, list) or (isinstance(value, str) and BRACKETED.match(value)):
            raise ValueError(
                f"cannot read the nested column {column!r} from {value!r:.80}; give a JSON object"
            )
        return None
    if column in value:
        return value[column]
    # A member's own name may contain dots, so try to split the column at each of them.
    for dot, character in enumerate(column):
        if character == "." and column[:dot] in value:
            member = _member(value[column[:dot]], column[dot + 1 :])
            if member is not None:
                return member
    return None


def _needed(example, column):
    if example.get(column) is None:
        raise _not_filled_in(column)
    return example[column]


def _not_filled_in(column):
    return ValueError(f"the example has no {column!r}, which a server would fill in; add it")


def _value(feature, example):
    """Return a feature's raw value: a constant from inputs.json, else the served value, else the column's."""
    name = feature["name"]
    column = feature["column"]
    if name in INPUTS["held"]:
        return INPUTS["held"][name]
    if example.get(f"{name} as served") is not None:
        return example[f"{name} as served"]
    value = _member(example, column)
    if feature.get("attribute_of") and _is_missing(feature, value):
        raise _not_filled_in(column)
    if column in INPUTS["computed"] and column not in example:
        raise _not_filled_in(column)
    return value


def _is_missing(feature, value):
    if feature["kind"] == "numeric":
        return math.isnan(_amount(feature, value))
    if feature["kind"] == "multi_valued":
        return not _several(value, feature["separator"])
    return not (_text(_single(value)) if feature["kind"] == "categorical" else value)


def _single(value):
    """Unwrap a list of at most one value, and return anything else unchanged. Raises ValueError."""
    if isinstance(value, list | tuple):
        if len(value) > 1:
            raise ValueError(f"{value!r:.80} has several values; give one")
        return value[0] if value else None
    return value


def _several(raw, separator):
    """Return the non-missing values of a multi-valued feature."""
    return [value for value in _split(raw, separator) if _text(value)]


def _split(raw, separator):
    """Return a value or a list as a flat list, with its strings split at `separator`, if there is one."""
    values = list(raw) if isinstance(raw, list | tuple) else [raw]
    for value in values:
        if isinstance(value, str) and BRACKETED.match(value):
            raise ValueError(f"{value!r:.80} looks like a list in a string; give a JSON array")
    if separator:
        parts = (map(str.strip, v.split(separator)) if isinstance(v, str) else [v] for v in values)
        values = [value for part in parts for value in part]
    return values


def _statistic(feature, name, example):
    number = _number(example.get(name), missing=())
    # Only a mean can be unknown to a server.
    if math.isnan(number) and not (feature["measure"] == "mean" and name in example):
        raise _not_filled_in(name)
    return number


def _vector(feature, value):
    """Return the inputs of a vector feature, which are zeros if it is missing. Raises ValueError."""
    size = feature["size"]
    if value is None or (isinstance(value, list | tuple) and not value):
        return [0.0] * size
    vector = np.array(value if np.ndim(value) == 1 else ())
    is_usable = vector.shape == (size,) and vector.dtype.kind in "iuf"
    if not (is_usable and (np.abs(vector) <= LARGEST_INPUT).all()):
        raise ValueError(f"{value!r:.80} is not a list of {size} numbers up to {LARGEST_INPUT:g}")
    length = np.linalg.norm(vector) if feature.get("unit_length") else 1
    return list(vector / (length or 1))


def _local_time(feature, event_ts_us):
    """Return an event time as a datetime in the feature's time zone. Raises ValueError."""
    # Reject a time that lies between 1990 and 2106 if it is read as seconds or milliseconds.
    is_other_unit = any(631_152_000 <= event_ts_us // per_s < 1 << 32 for per_s in (1, 1_000))
    if is_other_unit or not 0 <= event_ts_us // 1_000_000 < 1 << 32:
        raise ValueError(f"event_ts_us is {event_ts_us}; give microseconds since the Unix epoch")
    offset = timedelta(hours=feature["utc_offset_hours"])
    zone = ZoneInfo(feature["zone"]) if feature["zone"] else timezone(offset)
    return datetime.fromtimestamp(event_ts_us // 1_000_000, zone)


def _text(value):
    """Convert a value to a canonical string: 12, 12.0 and "12" give "12", and a missing value gives ""."""
    value = value.item() if isinstance(value, np.generic) else value
    if not isinstance(value, str | int | float | None):
        raise TypeError(f"{value!r:.80} is not a string, a number or a boolean")
    if isinstance(value, str) and EXPONENT.fullmatch(value) and math.isfinite(float(value)):
        value = float(value)
    text = str(int(value) if isinstance(value, float) and value.is_integer() else value)

    if INPUTS["rounds_fractions"]:
        text = _round_fraction(text)
    if whole := re.fullmatch(r"(-?(?:0|[1-9][0-9]*))(?:\.0+)?", text):
        text = "0" if whole[1] == "-0" else whole[1]
    text = text.lower() if text in ("True", "TRUE", "False", "FALSE") else text
    is_nan = value != value
    is_missing = value is None or is_nan or text in INPUTS["missing"]
    return "" if is_missing else text


def _round_fraction(text):
    """Spell a fraction as its nearest float32, so that both precisions give one ID."""
    match = FRACTION.fullmatch(text)
    if match is None:
        return text

    number = float(text)
    rounded = np.float32(number)
    decimals = match[1]  # None in scientific notation
    # Only long fractions and widened float32s are respelled. For example, 0.10000000149011612 becomes 0.1.
    is_long = not decimals or len(decimals) > 6 or abs(number) < 1e-4
    is_widened_float32 = text == repr(float(rounded))
    if (is_long and abs(number) < 100_000) or is_widened_float32:
        return repr(float(str(rounded)))
    return text


def _number(value, missing=None):
    """Convert a value to a float, or to NaN if it is missing. `missing` overrides the missing-value markers."""
    missing = INPUTS["missing_numbers"] if missing is None else missing
    value = _single(value)
    if isinstance(value, str):
        value = value.strip()
        if not value or value in missing:
            return math.nan
        if not NUMBER.fullmatch(value):
            raise ValueError(f"{value!r:.80} is not a plain number; write it as in 1234.5")
    number = math.nan if value is None else float(value)
    if math.isinf(number):
        raise ValueError("the number is infinite")
    markers = [*map(float, filter(NUMBER.fullmatch, missing))]
    return math.nan if number in (*markers, *map(_round, markers)) else number


def _round(x):
    """Round to float32 if the model rounds fractions. From 2**24 on, that would merge distinct integers."""
    return float(np.float32(x)) if INPUTS["rounds_fractions"] and abs(x) < 1 << 24 else x


def _identity(text):
    """Return a value's 48-bit identity. An integer that fits is its own identity, and other values are hashed."""
    is_integer = re.fullmatch(r"-?(0|[1-9][0-9]{0,19})", text)
    if is_integer and -(1 << 63) <= int(text) <= WORD:
        number = int(text)
        return number if 0 <= number <= IDENTITY else _hash(number) & IDENTITY
    return xxh3_64_intdigest(text.encode()) & IDENTITY


def _bucket(feature, x):
    """Return the bucket of a number as a string, which is empty for a missing number."""
    x = _round(x)
    if math.isnan(x):
        return ""
    if feature["boundaries"]:
        return str(bisect_right(feature["boundaries"], x, key=_round))
    if feature["buckets"] == "log2":
        return str(int(math.copysign(math.log2(1 + abs(x)), x)))
    # A number up to 2 has its floor as its bucket. The buckets of larger ones follow from 3 on, by log(x) squared.
    return str(int(math.log(x) ** 2) + 3 if x > 2 else max(math.floor(x), -(1 << 47)))


def _scaled(feature, x):
    """Fill in, transform and standardize a numeric feature's value."""
    if not feature["mean"]:
        x = _round(x)
    if math.isnan(x) and feature["missing"] is not None:
        x = feature["missing"]
    is_learned = feature.get("normalised")
    transform = feature["transform"]
    if math.isnan(x) and not is_learned:
        raise ValueError(f"{feature['column']!r} is missing and has no default")
    if is_learned and abs(x) > LARGEST_NUMBER:
        x = math.copysign(LARGEST_NUMBER, x)

    # With learned normalization, log1p and sqrt are extended below their domains, and keep increasing.
    if transform == "signed_log1p":
        x = math.copysign(math.log1p(abs(x)), x)
    elif transform == "log1p":
        if is_learned and x < -0.999:
            x = math.log1p(-0.999) - math.log1p(-0.999 - x)
        else:
            x = math.log1p(x)
    elif transform == "sqrt":
        x = -math.sqrt(-x) if is_learned and x < 0 else math.sqrt(x)

    x = (x - feature["mean"]) / feature["scale"]
    if not is_learned and abs(x) > LARGEST_INPUT:
        raise ValueError(f"the scaled value exceeds {LARGEST_INPUT:g}; give a smaller number")
    return x


def _hash(word):
    return xxh3_64_intdigest((word & WORD).to_bytes(8, "little"))


def _mix(word):
    """Scramble a 64-bit word with the finalizer of MurmurHash3."""
    word &= WORD
    for factor in (0xFF51AFD7ED558CCD, 0xC4CEB9FE1A85EC53):
        word = ((word ^ (word >> 33)) * factor) & WORD
    return word ^ (word >> 33)
