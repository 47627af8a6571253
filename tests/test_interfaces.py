"""Check that each package's docstring states the package's job and lists an interface that exists."""

from __future__ import annotations

import re
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name

import pytest

import trilith

PACKAGE = Path(trilith.__file__).parent
SUBPACKAGES = sorted(
    ".".join(("trilith", *file.parent.relative_to(PACKAGE).parts))
    for top in PACKAGE.glob("*/__init__.py")  # rglob alone would not follow the links
    for file in top.parent.rglob("__init__.py")
    if file.parent.name != "kernels"
)


@pytest.mark.parametrize("package", ["trilith", *SUBPACKAGES])
def test_each_package_documents_its_purpose_and_an_existing_interface(package: str) -> None:
    job, _, interface = (import_module(package).__doc__ or "").partition("Interface:")
    names = re.findall(r"`([^`]+)`", interface)
    assert job.strip()
    assert names
    for name in names:
        resolve_name(f"{package}.{name}")
