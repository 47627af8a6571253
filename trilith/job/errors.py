"""Errors in job files."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.errors import ArgumentError, TrilithError

if TYPE_CHECKING:
    from collections.abc import Sequence


class ClusterError(TrilithError):
    """The base class of errors in configuring or running a job."""


@dataclass(frozen=True, slots=True)
class JobFileProblem:
    """One problem in a job file. `key` is a dotted path, and `line` counts from 1."""

    file: str
    line: int | None
    key: str
    message: str

    def __str__(self) -> str:
        """Format as FILE:LINE: KEY: MESSAGE, like a compiler."""
        where = self.file if self.line is None else f"{self.file}:{self.line}"
        return f"{where}: {self.key}: {self.message}" if self.key else f"{where}: {self.message}"


class JobFileError(ClusterError, ArgumentError):
    """A job file is unreadable or invalid. The message has one line for each problem."""

    def __init__(self, problems: Sequence[JobFileProblem]) -> None:
        self.problems = tuple(problems)
        super().__init__("\n".join(map(str, self.problems)))
