"""The record of the job file and code that wrote a checkpoint (ModelDescription.definition)."""

from __future__ import annotations

import json
import sys
import zlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Self

from trilith.base.code_digest import code_digest
from trilith.job.recipe.definition import imported_names, model_definition

if TYPE_CHECKING:
    from trilith.job.model_recipe import ModelRecipe
    from trilith.job.schema.job_file import LoadedJob


@dataclass(frozen=True, slots=True)
class Provenance:
    """The origin of a model.

    keys: The model's definition, whose paths are absolute.
    digests: The digest of each class and function that the keys name, as MODULE:NAME.
    python: The interpreter for which those digests hold.
    base_paths: The base model's job file and store, as the job file spells them.
    """

    keys: dict[str, Any]
    digests: dict[str, str]
    python: str
    base_paths: list[str | None]

    @classmethod
    def of(cls, job: LoadedJob, recipe: ModelRecipe) -> Self:
        """Describe a job whose code has been imported."""
        keys = model_definition(job, recipe)
        digests = {name: digest for name in imported_names(keys) if (digest := code_digest(name))}
        base_paths = _base_paths(job.document.root)
        return cls(keys, digests, sys.implementation.cache_tag, base_paths)

    @classmethod
    def decode(cls, data: bytes) -> Self:
        keys, digests, python, base_paths, *_later_fields = json.loads(zlib.decompress(data))
        return cls(keys, digests, python, base_paths)

    def encode(self) -> bytes:
        fields = [self.keys, self.digests, self.python, self.base_paths]
        return zlib.compress(json.dumps(fields).encode())

    def edited_code(self, other: Provenance) -> frozenset[str]:
        """Return the classes and functions that both name, and that are known to differ."""
        if self.python != other.python:
            return frozenset()
        shared = self.digests.keys() & other.digests.keys()
        return frozenset(name for name in shared if self.digests[name] != other.digests[name])

    def has_same_base(self, other: Provenance) -> bool:
        """Return whether both have the same base model or none, even if a job's folder has moved."""
        is_spelled_alike = self.base_paths == other.base_paths
        return is_spelled_alike or _base_paths(self.keys) == _base_paths(other.keys)


def _base_paths(keys: dict[str, Any]) -> list[str | None]:
    base = keys.get("base") or {}
    return [base.get("job"), base.get("store")]
