"""CI fails if a test or a whole module is skipped for a missing package."""

import os
import subprocess
import sys

import pytest

from tests.sessions import ROOT

TESTS = """
import pytest
def test_import(): pytest.importorskip("absent_package")
@pytest.mark.skipif(True, reason="needs an extra")
def test_marker(): pass
def test_data(): pytest.skip("set TRILITH_DATA")
"""


@pytest.mark.system
def test_only_a_missing_data_set_allows_a_skip(tmp_path):
    (tmp_path / "test_functions.py").write_text(TESTS)
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('absent_package')")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--continue-on-collection-errors"],
        cwd=tmp_path,
        env={**os.environ, "TRILITH_FAIL_ON_SKIP": "1", "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "1 failed, 1 skipped, 2 errors" in done.stdout
