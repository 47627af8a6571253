"""Follow the changes of a model's embeddings, as Arrow batches."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from trilith.base.errors import ArgumentError
from trilith.cluster.admin.offline import OfflineStore
from trilith.cluster.admin.offline.change_source import ChangeSource

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.cluster.admin.offline.change_source import Changes


class ChangeReader:
    """A reader of the embeddings that have changed in a checkpoint store. It writes nothing, so the job may be running.

    Keep one reader for all polls, because it remembers which embeddings expire next. It is not thread-safe.

    Args:
        store: The folder or URL of a checkpoint store, or the folder of Model.save().
        features: The features to read. The default is all that have embeddings.
        all_names: Whether each update and removal has its original string, which takes a read of all stored strings. By
            default, only an ID that is new to the consumer has it.

    Examples:
        >>> import tempfile
        >>> folder = tempfile.TemporaryDirectory()
        >>> model = trilith.Model(label="click", features={"item": "categorical"})
        >>> _ = model.fit([{"item": 7, "click": 1}, {"item": 9, "click": 0}]).save(folder.name)
        >>> reader = trilith.ChangeReader(folder.name, features=["item"])
        >>> changes = reader.read()
        >>> changes.is_full, sorted(id for batch in changes for id in batch["id"].to_pylist())
        (True, [7, 9])
        >>> changes = reader.read(since=changes.version)
        >>> changes.is_full, list(changes)
        (False, [])
        >>> folder.cleanup()
    """

    def __init__(
        self,
        store: str | os.PathLike[str],
        *,
        features: Iterable[str] | None = None,
        all_names: bool = False,
    ) -> None:
        if isinstance(features, str):
            features = [features]
        names = None if features is None else [*features]
        if names == []:
            raise ArgumentError(
                "features is empty; name at least one feature, or pass None for all"
            )

        location = OfflineStore.open(os.fspath(store)).location
        self._source = ChangeSource(location, names, all_names=all_names)

    def read(self, since: str | None = None) -> Changes:
        """Return the changes from a version up to the newest checkpoint that may be served.

        Args:
            since: The `version` of the last changes that you have applied. Without it, or if the store does not continue
                that version, the result holds all embeddings, and `is_full` is true.

        Raises:
            NoCheckpointError: If the store has no checkpoint yet, or the guard knows no good one.
            SpecError: If `since` is not a version, a feature is unknown, or the folder is not a store.
            StoreError: If the store cannot be read. The iteration may raise it too.
        """
        return self._source.read(since)
