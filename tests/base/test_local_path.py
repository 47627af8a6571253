"""Paths as people write them: homes are found, and what can be no path is refused in one line."""

from __future__ import annotations

from pathlib import Path

import pytest

from trilith.base.errors import SpecError
from trilith.base.local_path import resolve_local_path
from trilith.ps.store.opening import open_location

NOWHERE = {
    "~no-such-user/store": "home folder ~no-such-user is unknown on this machine; use an absolute path",
    "~no-such-user": "home folder ~no-such-user is unknown",
    "": "the path is empty",
    "a\0b": "contains a NUL byte",
    "x" * 5_000: "is 5,000 bytes long",
    "caf\udce9/store": "is not valid UTF-8",
}


@pytest.mark.parametrize(("text", "why"), NOWHERE.items(), ids=lambda text: repr(text)[:20])
def test_invalid_path_is_rejected_with_a_one_line_error(text: str, why: str) -> None:
    for use in (resolve_local_path, open_location):
        with pytest.raises(SpecError, match=why) as rejected:
            use(text)
        assert len(str(rejected.value)) < 200
        assert "\n" not in str(rejected.value)


def test_home_is_expanded_and_relative_paths_resolve_from_the_base_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert (
        resolve_local_path("~/store")
        == resolve_local_path("~/store", Path("/jobs"))
        == tmp_path / "store"
    )
    assert resolve_local_path("runs/store", Path("/jobs")) == Path("/jobs/runs/store")
