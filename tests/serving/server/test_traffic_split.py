"""Requests are split as asked, the same way every time."""

from __future__ import annotations

from collections import Counter

import pytest
import xxhash

from trilith.serving.server.traffic_split import TrafficSplit

REQUESTS = 20_000


@pytest.mark.parametrize("has_id", [True, False])
def test_each_model_gets_its_share(has_id: bool) -> None:
    split = TrafficSplit("champion", {"one": 0.05, "two": 0.2, "none": 0.0})
    found = Counter(
        split.choose(f"request-{n}", b"") if has_id else split.choose("", b"request %d" % n)
        for n in range(REQUESTS)
    )
    assert found["one"] / REQUESTS == pytest.approx(0.05, abs=0.01)
    assert found["two"] / REQUESTS == pytest.approx(0.2, abs=0.01)
    assert found["champion"] == REQUESTS - found["one"] - found["two"]


def test_growing_a_models_share_keeps_its_existing_requests() -> None:
    small, large = TrafficSplit("a", {"b": 0.05}), TrafficSplit("a", {"b": 0.1})
    ids = [str(n) for n in range(2_000)]
    had = {request_id for request_id in ids if small.choose(request_id, b"") == "b"}
    assert had
    assert had < {request_id for request_id in ids if large.choose(request_id, b"x") == "b"}


def test_a_sample_of_impressions_has_requests_of_every_model() -> None:
    """It is drawn by a hash of the same id (serving.server.impressions)."""
    split = TrafficSplit("a", {"b": 0.5})
    ids = [str(n) for n in range(REQUESTS)]
    sample = [
        request_id
        for request_id in ids
        if xxhash.xxh3_64_intdigest(request_id.encode()) < 0.1 * 2.0**64
    ]
    of_b = sum(split.choose(request_id, b"") == "b" for request_id in sample) / len(sample)
    assert of_b == pytest.approx(0.5, abs=0.05)
