"""Recovery of the readable bytes of a damaged compressed file."""

import gzip
from io import BytesIO
from unittest.mock import Mock

from trilith.ingest.sources.file_access import fingerprint


def test_salvage_returns_the_bytes_after_the_skipped_ones():
    raw = BytesIO(gzip.compress(b"abcdef"))
    assert fingerprint.salvage_bytes(raw, "gzip", skip=3, most=2) == b"de"


def test_salvage_ends_if_the_file_has_become_shorter_than_the_skipped_bytes(monkeypatch):
    # A further read raises StopIteration, so that an endless loop fails the test.
    stream = Mock(**{"read.side_effect": [b"abc", b""]})
    monkeypatch.setattr(fingerprint, "open_decompressed", lambda *_: stream)
    assert fingerprint.salvage_bytes(BytesIO(), "gzip", skip=10, most=10) == b""
