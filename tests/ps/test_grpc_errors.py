"""Messages of errors on their way through a header of gRPC."""

from __future__ import annotations

from urllib.parse import quote

import pytest

from trilith.base.rpc.metadata import truncate_error


@pytest.mark.parametrize("sign", ["a", "%", "\n", "é", "😀"])
def test_error_message_with_any_characters_fits_in_a_header(sign: str) -> None:
    found = truncate_error(f"not known: {sign * 5_000}")
    assert found.startswith(f"not known: {sign * 100}")
    assert found.endswith("...")
    # gRPC writes what is no printable ASCII as %XX; with the facts beside it, 8 KiB must do.
    assert len(quote(found, safe=" :.")) <= 2_100


def test_short_error_message_is_unchanged() -> None:
    assert truncate_error("100 % of 'é'") == "100 % of 'é'"
    assert truncate_error("half of a pair: \ud83d") == "half of a pair: ?"
