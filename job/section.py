"""The base class of those sections of a job file that only job reads; all others are base.section's.

Their keys are declared as there: pydantic takes the fields of dataclasses for its own.

Modules of sections do without `from __future__ import annotations`: pydantic reads the annotations
when it makes a class.
"""

from pydantic import BaseModel, ConfigDict


class Section(BaseModel):
    """A part of a job file: immutable once read; unknown keys are errors."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, defer_build=True)
