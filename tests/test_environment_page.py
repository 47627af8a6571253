"""docs/reference/environment.md lists the environment variables that the product reads, and no others."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
_ACCESS = re.compile(r"environ\b|getenv|envvar")
_LITERAL_READ = re.compile(
    r'(?:environ\.(?:get|setdefault|pop)\(|environ\[|getenv\(|envvar=)\s*"(\w+)"(?!\] = )'
    r'|"(\w+)" (?:not )?in os\.environ'
)
# A name in a constant or a loop. Keys and assignment targets only set a variable.
_NAME = re.compile(r'"([A-Z]{2,}_\w+)"(?!:|\] = )')
# These names are computed, or only job files, numba and Ray read them.
_INDIRECT = {
    *(f"TRILITH_{service}_TOKEN" for service in ("PREDICT", "EVENTS", "ADMIN")),
    *("TRILITH_DATA", "TRILITH_SECRETS", "NUMBA_CACHE_DIR", "RAY_TMPDIR"),
}
_NOT_VARIABLES = {"DEBUG_AUTOSCALING_STATUS"}


def test_the_page_lists_every_variable_that_the_product_reads() -> None:
    read = set(_INDIRECT)
    for folder in ("trilith", "ps", "worker", "serving", "cluster"):
        for file in (ROOT / folder).rglob("*.py"):
            source = file.read_text(encoding="utf-8")
            if _ACCESS.search(source):
                read.update(map("".join, _LITERAL_READ.findall(source)), _NAME.findall(source))
    page = (ROOT / "docs/reference/environment.md").read_text(encoding="utf-8")
    first_column = "".join(re.findall(r"^\|(.*?)\|", page, re.MULTILINE))
    assert set(re.findall(r"`(\w+)`", first_column)) == read - _NOT_VARIABLES
