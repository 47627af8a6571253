"""A fixture for test modules that build many small models. Importing it turns it on."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from trilith.ps.table import memory

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture(scope="module", autouse=True)
def small_pages() -> Iterator[None]:
    """Keep tables in ordinary pages. With huge pages, Linux zeroes 2 MiB for each array of a table with a few rows."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(memory, "prefer_huge_pages", lambda _: None)
        yield
