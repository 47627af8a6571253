"""The tests in docs/guides/testing.md, which pytest collects from this module."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

_GUIDE = Path(__file__).parents[2] / "docs/guides/testing.md"
[_BLOCK] = re.finditer(r"```python\n(.*?)```", _GUIDE.read_text(), re.DOTALL)
# The leading empty lines make tracebacks show the lines of the guide.
_SOURCE = "\n" * _BLOCK.string.count("\n", 0, _BLOCK.start(1)) + _BLOCK[1]
exec(compile(_SOURCE, _GUIDE, "exec"))  # noqa: S102
