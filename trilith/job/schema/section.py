"""The pydantic base class for job file sections that only this package reads. See also base.section.

Keys are declared with the same key() function, since pydantic accepts dataclass fields. Modules that define
sections omit `from __future__ import annotations`, because pydantic reads annotations at class creation.
"""

from dataclasses import Field
from typing import Any, ClassVar

from pydantic import BaseModel, ConfigDict


class PydanticSection(BaseModel):
    """An immutable section of a job file. Unknown keys are errors."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, defer_build=True)
    # The key() declarations by attribute name. They are kept because pydantic's own fields drop each key's `scope`.
    key_fields: ClassVar[dict[str, Field[Any]]] = {}

    def __init_subclass__(cls) -> None:
        declared = {name: value for name, value in vars(cls).items() if isinstance(value, Field)}
        cls.key_fields = cls.key_fields | declared
