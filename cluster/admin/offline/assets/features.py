"""From the values of an example to ids, rows and numbers, as Trilith makes them; inputs.json says of which features.

Values are those of JSON: texts, numbers, booleans, null and lists. What a server fills in, an example has to bring: computed
columns, the vector of a text, event_ts_us for features of the clock, and what the stream knew, in the columns of impressions.
"""

import json
import math
import re
from bisect import bisect_right
from datetime import datetime, timedelta, timezone
from functools import cache, reduce
from itertools import product
from pathlib import Path
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow.parquet as pq
from xxhash import xxh3_64_intdigest

HERE = Path(__file__).parent
INPUTS = json.loads((HERE / "inputs.json").read_text(encoding="utf-8"))
WORD, IDENTITY, GOLDEN = (1 << 64) - 1, (1 << 48) - 1, 0x9E3779B97F4A7C15


def fids_of(name, example):
    """The ids that an example has in a feature."""
    feature = INPUTS["ids"][name]
    kind, prefix = feature["kind"], feature["slot"] << 48
    if kind == "cross":
        members = product(*(fids_of(one, example) for one in feature["of"]))
        return [
            reduce(lambda a, b: prefix | _hash(_hash(a) * GOLDEN ^ b) & IDENTITY, one)
            for one in members
        ]
    if kind == "history":
        values = _needed(example, f"{name} as served")[: feature["longest"]]
    elif kind in ("hour_of_day", "day_of_week"):
        zone = (
            ZoneInfo(feature["zone"])
            if feature["zone"]
            else timezone(timedelta(hours=feature["utc_offset_hours"]))
        )
        time = datetime.fromtimestamp(_needed(example, "event_ts_us") // 1_000_000, zone)
        return [prefix | (time.hour if kind == "hour_of_day" else time.weekday())]
    elif kind == "bucketised":
        return [prefix | _identity(_bucket(feature, _number(_value(feature, example))))]
    elif kind == "multi_valued":
        given, separator = _value(feature, example), feature["separator"]
        values = given if isinstance(given, list) else [given]
        if separator:
            values = [part.strip() for one in values for part in _text(one).split(separator)]
        values = [one for one in values if _text(one)]
    else:
        values = [_value(feature, example)]
    return [prefix | _identity(_text(one)) for one in values]


def numbers_of(example):
    """The input `numbers` of an example; NaN where it has none."""
    found = []
    for name, feature in INPUTS["numbers"].items():
        served = example.get(f"{name} as served")
        if feature["kind"] == "statistic":
            value = _needed(example, name)
            found.append(math.nan if value is None else value)
        elif feature["kind"] != "numeric":
            vector = np.array(
                _value(feature, example) or [0] * feature["size"], np.float64
            ).reshape(feature["size"])
            found += [*vector / ((feature.get("unit_length") and np.linalg.norm(vector)) or 1)]
        elif served is not None:
            found.append(np.uint32(served).view(np.float32))
        else:
            found.append(_scaled(feature, _number(_value(feature, example))))
    return found


def row_of(table, fid):
    """The weights of an id: those that were learned, or those that it would begin with."""
    fids, weights = _rows(table)
    at = np.searchsorted(fids, np.uint64(fid))
    if at < len(fids) and int(fids[at]) == fid:
        return weights[at]
    rules, row = INPUTS["tables"][table], np.zeros(INPUTS["width"], np.float32)
    if rules["kind"] == "zeros" or fid >> 48 in rules["slots_with_admission"]:
        return row
    stream = _mix(_mix(INPUTS["seed"] + GOLDEN) ^ fid)
    for column in range(rules["leading_zeros"], len(row)):
        if rules["kind"] == "uniform":
            row[column] = (2 * (_mix(stream + (column + 1) * GOLDEN) >> 40) + 1) / 2**24 - 1
        else:
            draws = [_mix(stream + (3 * column + i) * GOLDEN) for i in (1, 2, 3)]
            row[column] = (
                sum((one >> at & 0xFFFF) - 32_767.5 for one in draws for at in (0, 16, 32, 48))
                / 2**16
            )
    return row * np.float32(rules["scale"])


@cache
def _rows(table):
    rows = pq.read_table(
        HERE / INPUTS["tables"][table]["file"], columns=["fid", "weights"]
    ).sort_by("fid")
    weights = rows["weights"].combine_chunks().flatten().to_numpy()
    return rows["fid"].to_numpy(), weights.reshape(-1, INPUTS["width"])


def _needed(example, column):
    if column not in example:
        raise ValueError(f"the example has no {column!r}, which a server would fill in; add it")
    return example[column]


def _value(feature, example):
    name, column = feature["name"], feature["column"]
    if name in INPUTS["held"]:
        return INPUTS["held"][name]
    if example.get(f"{name} as served") is not None:
        return example[f"{name} as served"]
    is_filled_in = feature.get("attribute_of") or column in INPUTS["computed"]
    return _needed(example, column) if is_filled_in else example.get(column)


def _text(value):
    """The same for 12, 12.0 and "12"; empty for what is missing."""
    text = str(int(value) if isinstance(value, float) and value.is_integer() else value)
    text = re.sub(r"^(-?(?:0|[1-9][0-9]*))\.0+$", r"\1", text)
    text = text.lower() if text in ("True", "TRUE", "False", "FALSE") else text
    return "" if value is None or value != value or text in INPUTS["missing"] else text


def _number(value):
    return float(value) if _text(value) not in ("", *INPUTS["missing_numbers"]) else math.nan


def _identity(text):
    if re.fullmatch(r"-?(0|[1-9][0-9]{0,19})", text) and -(1 << 63) <= int(text) <= WORD:
        return int(text) if 0 <= int(text) <= IDENTITY else _hash(int(text)) & IDENTITY
    return xxh3_64_intdigest(text.encode()) & IDENTITY


def _bucket(feature, x):
    if math.isnan(x):
        return ""
    if feature["boundaries"]:
        return str(bisect_right(feature["boundaries"], x))
    if feature["buckets"] == "log2":
        return str(int(math.copysign(math.log2(1 + abs(x)), x)))
    return str(int(math.log(x) ** 2) + 3 if x > 2 else max(math.floor(x), -(1 << 47)))


def _scaled(feature, x):
    x = feature["missing"] if math.isnan(x) and feature["missing"] is not None else x
    is_learned, transform = feature.get("normalised"), feature["transform"]
    if math.isnan(x) and not is_learned:
        raise ValueError(f"{feature['column']!r} is missing and has no default")
    if transform == "signed_log1p":
        x = math.copysign(math.log1p(abs(x)), x)
    elif transform == "log1p":
        x = (
            math.log1p(-0.999) - math.log1p(-0.999 - x)
            if is_learned and x < -0.999
            else math.log1p(x)
        )
    elif transform == "sqrt":
        x = -math.sqrt(-x) if is_learned and x < 0 else math.sqrt(x)
    return (x - feature["mean"]) / feature["scale"]


def _hash(word):
    return xxh3_64_intdigest((word & WORD).to_bytes(8, "little"))


def _mix(word):
    word &= WORD
    for factor in (0xFF51AFD7ED558CCD, 0xC4CEB9FE1A85EC53):
        word = (word ^ word >> 33) * factor & WORD
    return word ^ word >> 33
