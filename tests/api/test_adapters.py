"""The adapters without their libraries. The tests that need those are in with_pandas/."""

from __future__ import annotations

import sys
from importlib import import_module

import pytest


@pytest.mark.parametrize("extra", ["sklearn", "river"])
def test_missing_library_error_names_the_extra_to_install(extra, monkeypatch):
    monkeypatch.delitem(sys.modules, f"trilith.{extra}", raising=False)
    for module in (extra, f"{extra}.base"):
        monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(ModuleNotFoundError, match=f"install Trilith with the '{extra}' extra"):
        import_module(f"trilith.{extra}")
