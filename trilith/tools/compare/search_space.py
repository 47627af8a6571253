"""The search space of `trilith tune`: job-file keys, each with a range or a list of values."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from trilith.job.errors import JobFileError, JobFileProblem
from trilith.tools.compare.configurations import parse_key_path, parse_variation

if TYPE_CHECKING:
    from trilith.job.schema.document import KeyPath

_NUMBER = r"[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?"
_RANGE = re.compile(rf"({_NUMBER})\.\.({_NUMBER})")
# A range whose ends differ by this factor is searched on a log scale.
_BY_RATIO = 10.0


@dataclass(frozen=True, slots=True)
class Dimension:
    """A key to search, with a list of `choices` or else the inclusive range from `low` to `high`.

    is_whole: The values are integers. by_ratio: Sample on a log scale.
    """

    key: str
    path: KeyPath
    choices: tuple[Any, ...] = ()
    low: float = 0.0
    high: float = 0.0
    is_whole: bool = False
    by_ratio: bool = False


def parse_dimension(text: str) -> Dimension:
    """Parse KEY=LOW..HIGH or KEY=VALUE,VALUE… into a dimension. Raises JobFileError."""
    key, _, values = text.partition("=")
    match = _RANGE.fullmatch(values.strip())
    if match is None:
        try:
            chosen = parse_variation(text, example="model.dim=4..32")
        except JobFileError as error:
            raise _option_error(key, error.problems[0].message) from error
        return Dimension(key, chosen.path, chosen.values)

    is_whole = all(end.lstrip("+-").isdecimal() for end in match.groups())
    low, high = (float(end) for end in match.groups())
    if not low < high:
        raise _option_error(key, f"found {values}; a range must ascend, as in model.dim=4..32")
    by_ratio = low > 0 and high / low >= _BY_RATIO
    return Dimension(
        key, parse_key_path(key), low=low, high=high, is_whole=is_whole, by_ratio=by_ratio
    )


def _option_error(key: str, message: str) -> JobFileError:
    return JobFileError([JobFileProblem("--search", line=None, key=key, message=message)])
