"""What makes a folder a store: its first writer, and a layout that is known."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.ps.store.leases import take_lease
from trilith.base.errors import CorruptFileError, ForeignFileError
from trilith.ps.store.formats.envelope import FileKind, encode_record
from trilith.ps.store.names import IDENTITY
from trilith.ps.store.records.identity import read_identity

if TYPE_CHECKING:
    from trilith.base.clock import ManualClock
    from trilith.ps.store.location import Location

pytestmark = pytest.mark.system


def test_first_writer_creates_the_store_identity(location: Location, clock: ManualClock) -> None:
    assert read_identity(location) is None
    take_lease(location, clock).release()
    identity = read_identity(location)
    assert identity is not None
    assert identity.created_us == clock.now_us()
    location.write(IDENTITY, [b"damaged"])
    with pytest.raises(CorruptFileError):
        read_identity(location)
    take_lease(location, clock)
    assert read_identity(location) is not None


def test_store_with_a_different_layout_is_not_modified(
    location: Location, clock: ManualClock
) -> None:
    location.write(IDENTITY, [encode_record(FileKind.IDENTITY, [2, 0])])
    with pytest.raises(ForeignFileError, match="version 2"):
        take_lease(location, clock)
    assert [info.name for info in location.list()] == [IDENTITY]
