"""The pydantic base class for job file sections that only this package reads. See also base.section.

Keys are declared with the same key() function, since pydantic accepts dataclass fields. Modules that define
sections omit `from __future__ import annotations`, because pydantic reads annotations at class creation.
"""

from pydantic import BaseModel, ConfigDict


class PydanticSection(BaseModel):
    """An immutable section of a job file. Unknown keys are errors."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, defer_build=True)
