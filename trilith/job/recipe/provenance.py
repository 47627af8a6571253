"""The record of the job file and code that wrote a checkpoint (ModelDescription.definition)."""

from __future__ import annotations

import json
import sys
import zlib
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any, Self

from trilith.base.code_digest import SCHEME, code_digest, container_digest
from trilith.job.recipe.definition import imported_names, model_definition

if TYPE_CHECKING:
    from trilith.job.model_recipe import ModelRecipe
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.models.pytorch.module import ModuleSpec


@dataclass(frozen=True, slots=True)
class Provenance:
    """The origin of a model.

    keys: The model's definition, whose paths are absolute.
    digests: The digest of each class and function that the keys name, as MODULE:NAME.
    scheme: The interpreter and the method with which those digests were computed.
    base_paths: The base model's job file and store, as the job file spells them.
    container_digests: The digest of the data of each class and function that reads any, such as a dictionary.
    """

    keys: dict[str, Any]
    digests: dict[str, str]
    scheme: str
    base_paths: list[str | None]
    container_digests: dict[str, str] = field(default_factory=dict)

    @classmethod
    def of(cls, job: LoadedJob, recipe: ModelRecipe, module: ModuleSpec | None = None) -> Self:
        """Describe a job whose functions have been imported.

        module: The job's PyTorch module, if it has one. Another process may have imported it, and found its digests.
        """
        keys = model_definition(job, recipe)
        pairs = {name: _find_digests(name, module) for name in imported_names(keys)}
        digests = {name: digest for name, (digest, _) in pairs.items() if digest}
        containers = {name: digest for name, (_, digest) in pairs.items() if digest}
        base_paths = _base_paths(job.document.root)
        return cls(keys, digests, SCHEME, base_paths, containers)

    @classmethod
    def decode(cls, data: bytes) -> Self:
        # An earlier release stores fewer fields, and a later one may store more.
        return cls(*json.loads(zlib.decompress(data))[: len(fields(cls))])

    def encode(self) -> bytes:
        values = [self.keys, self.digests, self.scheme, self.base_paths, self.container_digests]
        return zlib.compress(json.dumps(values).encode())

    def edited_code(self, other: Provenance) -> frozenset[str]:
        """Return the classes and functions that both name, and that are known to differ."""
        if self.scheme != other.scheme:
            return frozenset()

        edited_data = frozenset(
            name
            for name in self._names & other._names
            if self.container_digests.get(name) != other.container_digests.get(name)
        )
        return _differing(self.digests, other.digests) | edited_data

    def unverified_code(self, other: Provenance) -> frozenset[str]:
        """Return the classes and functions that both name, and that may differ although no digest shows it."""
        return frozenset() if self.scheme == other.scheme else self._names & other._names

    @property
    def _names(self) -> frozenset[str]:
        return frozenset(imported_names(self.keys))

    def has_same_base(self, other: Provenance) -> bool:
        """Return whether both have the same base model or none, even if a job's folder has moved."""
        is_spelled_alike = self.base_paths == other.base_paths
        return is_spelled_alike or _base_paths(self.keys) == _base_paths(other.keys)


def _find_digests(name: str, module: ModuleSpec | None) -> tuple[str | None, ...]:
    """Return the digests of the code and of the containers of MODULE:NAME."""
    is_imported = name.partition(":")[0] in sys.modules
    if module is not None and name == module.path and not is_imported:
        return module.code
    return code_digest(name), container_digest(name)


def _differing(digests: dict[str, str], others: dict[str, str]) -> frozenset[str]:
    shared = digests.keys() & others.keys()
    return frozenset(name for name in shared if digests[name] != others[name])


def _base_paths(keys: dict[str, Any]) -> list[str | None]:
    base = keys.get("base") or {}
    return [base.get("job"), base.get("store")]
