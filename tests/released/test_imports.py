"""Modules of released versions stay importable: documented paths silently, moved ones with a warning."""

import importlib
import importlib.util
import pickle
import sys
import warnings
from pathlib import Path

import pytest

from trilith import _moved


@pytest.fixture
def forget_old_names(monkeypatch):
    for name in [name for name in sys.modules if _moved.current_module_name(name)]:
        monkeypatch.delitem(sys.modules, name)


@pytest.mark.usefixtures("forget_old_names")
@pytest.mark.parametrize(
    "old", ["trilith.ps.clock", "trilith.worker.sources.columnar", "trilith.cluster.face.job"]
)
def test_deprecated_module_name_imports_the_same_module_with_a_warning(old):
    with pytest.warns(DeprecationWarning, match="has moved to") as caught:
        module = __import__(old, fromlist=["_"])
    assert module is importlib.import_module(_moved.current_module_name(old))
    assert module.__name__ == module.__spec__.name != old
    assert {warning.filename for warning in caught} == {__file__}


def test_every_module_alias_resolves_and_shadows_no_module():
    root = Path(_moved.__file__).parent
    for old in _moved._MOVED:
        assert importlib.util.find_spec(_moved.current_module_name(old) or old), old
        assert not root.joinpath(*old.split(".")[1:]).with_suffix(".py").exists(), old


@pytest.mark.usefixtures("forget_old_names")
def test_a_class_that_was_pickled_under_its_old_module_loads():
    from trilith.base.errors import SpecError
    from trilith.ingest.errors import AppendError

    with pytest.warns(DeprecationWarning, match="has moved to"):
        assert pickle.loads(b"ctrilith.ps.errors\nSpecError\n.") is SpecError  # noqa: S301
    with pytest.warns(DeprecationWarning, match="has moved to trilith.ingest.errors"):
        assert pickle.loads(b"ctrilith.worker.errors\nAppendError\n.") is AppendError  # noqa: S301


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_name_that_never_existed_is_not_found():
    with pytest.raises(ModuleNotFoundError, match=r"trilith\.worker\.sources\.nothing"):
        importlib.import_module("trilith.worker.sources.nothing")


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("trilith.serving.client", "PredictClient"),
        ("trilith.worker.events_service.client", "EventsClient"),
        ("trilith.cluster.admin.client", "from_admin"),
        ("trilith.cluster.admin.replica_addresses", "from_store"),
        ("trilith.cluster.admin.offline.reports", "__name__"),
        ("trilith.cluster.coordinator.reports", "__name__"),
    ],
)
def test_a_documented_path_is_not_deprecated(module, name):
    assert _moved.current_module_name(module) is None
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".* has moved to")
        assert getattr(importlib.import_module(module), name)
