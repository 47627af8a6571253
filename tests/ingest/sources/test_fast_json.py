"""Arrow's parser reads a chunk of JSON lines only where it gives what ours gives, bit for bit."""

from __future__ import annotations

import random

import numpy as np
import pyarrow as pa
import pytest

from trilith.ingest.sources.formats.fast_json import LEAST_BYTES, try_fast_parse
from trilith.ingest.sources.formats.json_records import ObjectParser
from trilith.ps.stream import Span

SCHEMA = pa.schema(
    {"n": pa.int64(), "x": pa.float64(), "s": pa.string(), "b": pa.bool_(), "none": pa.null()}
)
USUAL = b'{"n": 1, "x": 0.5, "s": "a", "b": true, "other": {"list": [1, {}]}}'
VALUES = [
    *b"0 -0 1 01 +1 1.0 1. .5 -0.0 1e2 1E-400 1e999 0.1 0.30000000000000004 5e-324".split(),
    *b"9007199254740993 9223372036854775807 9223372036854775808 -9223372036854775809".split(),
    *b"NaN Inf -Inf Infinity -Infinity nan null true True [] [1] [1,] {} '' //".split(),
    *rb'"" "1" "Inf" "2020-01-01" "\n" "\x" "\u0000" "\u00e9" "\ud800" "\udc00" "\ud83d\ude00"'.split(),
    '"é"'.encode(),
    b'"\xff"',
    b'"\xed\xa0\x80"',
    b'"\t"',
    b'"\0"',
    b"1" * 5_000,
    b"[" * 5_000 + b"]" * 5_000,
]
LINES = [
    *(
        b'{"%b": %b}' % (name.encode(), value)
        for name in (*SCHEMA.names, "other")
        for value in VALUES
    ),
    *(b'{"%b": 1, "%b": 2}' % (name, name) for name in (b"n", b"x", b"other")),
    b'{"s": "a", "s": "b"}',
    b'{"n": 1, "n": null}',
    b'{"n": null, "n": 1}',
    b'{"none": null, "none": null}',
    b'{"\\u006e": 5}',
    b'{"other": {"n": 5}}',
    b'{"n": 1,}',
    b'{"n": 1} {"n": 2}',
    b'{"n": 1}{"n": 2}\n{"other": [{}\n, {}]}',
    b'{"n": 1}\0{}',
    b'{"n": 1}\r',
    b'{"n": 1}\r{"n": 2}',
    b'{"n":\x0c1}',
    b"\xef\xbb\xbf{}",
    b"{}",
    b"null",
    b"[{}]",
]


def parse_with_trilith(data: bytes) -> pa.RecordBatch:
    lines = data.split(b"\n")[:-1]
    span = Span("p", 0, len(lines))
    return ObjectParser(SCHEMA.names).parse(span, np.arange(len(lines)), lines).columns


def is_parsed_by_arrow(*lines: bytes) -> bool:
    """Whether Arrow reads them; then as ours does."""
    data = b"\n".join([*lines, b""])
    found = try_fast_parse(data, SCHEMA)
    if found is not None:
        wanted = parse_with_trilith(data)
        assert found.schema == wanted.schema, lines
        assert repr(found.to_pydict()) == repr(wanted.to_pydict()), lines
    return found is not None


def test_fast_parser_matches_or_falls_back_on_an_unusual_line() -> None:
    taken = [is_parsed_by_arrow(USUAL, line, USUAL) for line in LINES]
    assert is_parsed_by_arrow(USUAL)
    assert 40 < sum(taken) < len(LINES) / 2


def test_chunk_of_one_unusual_line_gets_the_types_of_its_own_values() -> None:
    assert not any(is_parsed_by_arrow(line) for line in LINES)
    assert not is_parsed_by_arrow(USUAL.replace(b"0.5", b"2"))


def test_fast_parser_matches_or_falls_back_on_a_corrupt_line() -> None:
    rng = random.Random(1)  # noqa: S311
    taken = 0
    for _ in range(3_000):
        line = bytearray(USUAL)
        for _ in range(rng.randint(1, 2)):
            at = rng.randrange(len(line))
            line[at : at + rng.randint(0, 2)] = rng.choices(
                b'{}[]",:\\ \n\t-.e01', k=rng.randint(0, 2)
            )
        taken += is_parsed_by_arrow(USUAL, bytes(line), USUAL)
    assert taken > 300


def test_floats_are_parsed_bit_identically() -> None:
    rng = np.random.default_rng(1)
    numbers = rng.normal(size=3_000) * 10.0 ** rng.integers(-320, 14, 3_000)
    spelled = (b'{"x": %.*e}' % (digits % 25, x) for digits, x in enumerate(np.abs(numbers)))
    assert is_parsed_by_arrow(USUAL, *spelled)


@pytest.mark.parametrize(
    "odd", [b'{"n": "text"}', b"no json", b'{"op": "d", "source": {}, "after": null}']
)
def test_chunk_does_not_depend_on_earlier_chunks(odd: bytes) -> None:
    usual = [USUAL] * (LEAST_BYTES // len(USUAL) + 1)
    span, offsets = Span("p", 0, len(usual)), np.arange(len(usual))
    parser = ObjectParser(SCHEMA.names)
    for lines in (usual, usual, [odd, *usual[1:]], usual, usual):
        found = parser.parse_lines(span, offsets, b"\n".join([*lines, b""]), ())
        wanted = ObjectParser(SCHEMA.names).parse(span, offsets, lines)
        assert found.columns.equals(wanted.columns)
        assert (found.rejected, found.skipped) == (wanted.rejected, wanted.skipped)
