"""The parts that a job's shards and its replicas share: the features that a module can name, and their storage."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Never

from trilith.base.contexts import CloseOnExit
from trilith.base.errors import SpecError
from trilith.torch.base_storage import BaseStorage

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from trilith.torch.base_storage import OptimizerOption


# The key of the job file that replaces each option of a local embedding.
_JOB_KEYS = {
    "init_std": "tables.{table}.initializer",
    "seed": "train.seed",
    "min_count": "`admission` of the feature {feature!r}",
    "filter_size": "tables.{table}.remembered_fids",
    "ttl_steps": "`ttl` of the feature {feature!r}, in seconds of set_time(),",
    "ttl_s": "`ttl` of the feature {feature!r}",
    "capacity_rows": "tables.{table}.capacity_rows",
}


class UnknownFeatureError(SpecError, KeyError):
    """A job has no feature of this name, or does not let its replicas return the feature's embeddings."""


@dataclass(frozen=True, slots=True)
class RemoteFeature:
    """A feature of a job. Pass it to an embedding module as `table`.

    slot: The high bits of its feature IDs.
    table: The name of its table, which other features may share.
    """

    name: str
    slot: int
    table: str
    dim: int
    tables: RemoteTables = field(repr=False, compare=False)

    def check_options(self, embedding_dim: int, is_set: Mapping[str, bool]) -> None:
        """Raise SpecError if a module's options contradict the job file, or set something that it decides."""
        if embedding_dim != self.dim:
            raise SpecError(
                f"embedding_dim is {embedding_dim!r}, but the feature {self.name!r} has {self.dim}; "
                f"change it, or set tables.{self.table}.dim in the job file"
            )

        for option, key in _JOB_KEYS.items():
            if is_set[option]:
                raise SpecError(
                    f"{option} cannot be set together with `table`, because the job decides it; "
                    f"set {key.format(feature=self.name, table=self.table)} in the job file"
                )


class RemoteTables(Mapping[str, RemoteFeature], CloseOnExit):
    """A connection to a job's tables, which maps the name of each feature to the `table` of an embedding module."""

    # A connection equals only itself, unlike other mappings.
    __eq__ = object.__eq__
    __hash__ = object.__hash__

    def __init__(self, features: Iterable[RemoteFeature], advice: str) -> None:
        """Create the mapping. `advice` ends the message about an unknown feature."""
        self._features = {feature.name: feature for feature in features}
        self._advice = advice

    def __getitem__(self, name: str) -> RemoteFeature:
        if name not in self._features:
            names = ", ".join(self._features) or "none"
            raise UnknownFeatureError(
                f"the feature {name!r} is not among those of the job ({names}); {self._advice}"
            )
        return self._features[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._features)

    def __len__(self) -> int:
        return len(self._features)

    def __reduce__(self) -> Never:
        raise _copy_error("a connection to a job's tables")

    @abstractmethod
    def new_storage(self, feature: RemoteFeature, optimizer: OptimizerOption) -> RemoteStorage:
        """Return a storage for all features of a feature's table."""


class RemoteStorage(BaseStorage):
    """One table of a job. Its keys are feature IDs, and its state is a mark (trilith.torch.remote.saved_state)."""

    state_keys = ("mark",)
    incomplete_state_advice = (
        "An embedding in a job loads only a checkpoint that was saved on that job's shards; to "
        "move a local embedding there, pass its export() to assign()"
    )
    local_rows = 0

    def __init__(self, feature: RemoteFeature) -> None:
        self.table_name = feature.table
        self.id_type = "fid"
        self._dim = feature.dim

    def __reduce__(self) -> Never:
        raise _copy_error("an embedding whose rows are in a job")

    @property
    def embedding_dim(self) -> int:
        return self._dim

    def options(self) -> dict[str, Any]:
        return {"place": self.place, "table": self.table_name, "optimizer": self.optimizer}


def _copy_error(subject: str) -> SpecError:
    return SpecError(
        f"{subject} cannot be copied or pickled; connect and create the model in each process, "
        "and save its state_dict()"
    )
