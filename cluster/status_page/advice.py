"""Prepare a problem's advice for the page, so that its commands work when they are copied.

Advice marks commands and other code with backticks. A command there is complete, except for its target.
Errors and names from outside must pass through base.formatting.as_prose() before they become part of advice.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.formatting import CODE_SPAN
from trilith.base.redaction import HIDDEN

if TYPE_CHECKING:
    from trilith.cluster.status_page.snapshot import JobSnapshot

# The commands that act on a running job.
_NEED_TARGET = ("ps-admin ", "trilith models ", "trilith promote ")


class AdvicePart(NamedTuple):
    """A piece of advice, which is either prose or code."""

    text: str
    is_code: bool


def split_advice(advice: str, job: JobSnapshot) -> list[AdvicePart]:
    """Split advice into prose and code, and add the job as the target of each command."""
    parts = []
    for number, text in enumerate(CODE_SPAN.split(advice)):
        is_code = number % 2 == 1
        if text:
            parts.append(AdvicePart(_with_target(text, job) if is_code else text, is_code))
    return parts


def _with_target(code: str, job: JobSnapshot) -> str:
    target = _target(job)
    if target is None or not code.startswith(_NEED_TARGET) or code.endswith("--help"):
        return code
    return f"{code} -t {shlex.quote(target)}"


def _target(job: JobSnapshot) -> str | None:
    """Return the job's store, which still leads to the job after a restart, or else its admin address."""
    store = job.status.store
    if store is None or HIDDEN in store.url:
        return job.admin_address
    return store.url
