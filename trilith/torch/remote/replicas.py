"""Read embeddings from a job's replicas, for inference."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Never

import numpy as np

from trilith.base.errors import SpecError
from trilith.base.rpc.forks import disable_fork_handlers
from trilith.model.fids import IDENTITY_BITS
from trilith.serving.client import PredictClient
from trilith.torch.base_storage import Version
from trilith.torch.fids import original_ids
from trilith.torch.hinted import deduplicate
from trilith.torch.remote.saved_state import SavedState
from trilith.torch.remote.tables import RemoteFeature, RemoteStorage, RemoteTables

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    import numpy.typing as npt

    from trilith.base.arrays import F32, U64, Bool
    from trilith.base.rpc.tls import Tls
    from trilith.base.rpc.tokens import Token
    from trilith.serving.embeddings import Embeddings
    from trilith.torch.base_storage import OptimizerOption, State
    from trilith.torch.collectives import Ranks
    from trilith.torch.ids import Ids


def connect_replicas(
    targets: str | Sequence[str],
    *,
    token: Token | None = None,
    tls: Tls | None = None,
    timeout_s: float = 2.0,
) -> RemoteTables:
    """Connect to a job's prediction servers, to run a model on their current embeddings.

    The result is like that of `connect()`, and has the features in `serve.lookup`. Its modules cannot be trained.
    They accept the training loop's checkpoints, but keep reading the latest rows. Several threads may use them.
    They read the model that is live now, also after a promotion, because another model's rows do not fit your layers.

    Args:
        targets: host:port of one or more prediction servers.
        token: A token or token file for them.
        tls: TLS settings, or None for plaintext.
        timeout_s: The deadline of each request, including retries.
    """
    disable_fork_handlers()
    client = PredictClient(targets, timeout_s=timeout_s, token=token, tls=tls, receipts=False)
    try:
        return ReplicaTables(client)
    except BaseException:
        client.close()
        raise


class ReplicaTables(RemoteTables):
    """The features that a job's replicas return. Requests have raw IDs, so the slots only number the features."""

    def __init__(self, client: PredictClient) -> None:
        self._client = client
        model = client.get_model()
        self._model_name = model.name
        self._features_by_slot = list(model.lookup)
        super().__init__(
            (
                RemoteFeature(feature.name, slot, feature.table, feature.dim, self)
                for slot, feature in enumerate(self._features_by_slot)
            ),
            advice="add it to serve.lookup in the job file",
        )

    def close(self) -> None:
        """Disconnect. The modules of this connection can no longer be used."""
        self._client.close()

    def new_storage(self, feature: RemoteFeature, optimizer: OptimizerOption) -> ReplicaStorage:  # noqa: ARG002
        return ReplicaStorage(feature, self)

    def read(self, keys: U64, strings: Mapping[int, str], dim: int) -> tuple[F32, Bool]:
        """Return the embedding of each key, and whether it is stored. A repeated key is requested once."""
        fids, places = deduplicate(keys)
        weights = np.empty((fids.size, dim), np.float32)
        is_stored = np.empty(fids.size, np.bool_)

        slots = fids >> np.uint64(IDENTITY_BITS)
        for slot in np.unique(slots).tolist():
            feature = self._features_by_slot[slot]
            rows = np.flatnonzero(slots == slot)
            for part in np.split(rows, range(feature.max_ids, rows.size, feature.max_ids)):
                names = [strings.get(fid) for fid in fids[part].tolist()]
                ids = original_ids(fids[part], names)
                response = self._client.lookup(feature.name, ids, model=self._model_name)
                _check_dim(feature.name, response, dim)
                weights[part] = response.embeddings
                is_stored[part] = response.found
        return weights.take(places, 0), is_stored.take(places)


def _check_dim(feature: str, response: Embeddings, dim: int) -> None:
    """Raise SpecError if the model has another size, as after it was trained again under the same name."""
    if (served_dim := response.embeddings.shape[1]) != dim:
        raise SpecError(
            f"in the servers' model {response.model!r}, the feature {feature!r} now "
            f"has the dimension {served_dim} instead of {dim}; connect and create the module again"
        )


class ReplicaStorage(RemoteStorage):
    """One table on the replicas, which have their own time. It keeps a loaded state only to save it again."""

    place = "on replicas"
    last_step_clock = 0

    def __init__(self, feature: RemoteFeature, tables: ReplicaTables) -> None:
        super().__init__(feature)
        self._tables = tables
        self._saved = SavedState()

    def read(self, ids: Ids) -> F32:
        return self._tables.read(ids.keys, ids.strings, self.embedding_dim)[0]

    def contains(self, ids: Ids) -> Bool:
        return self._tables.read(ids.keys, ids.strings, self.embedding_dim)[1]

    def state(self) -> dict[str, npt.NDArray[Any]]:
        return {"mark": self._saved.encode()}

    def load(self, state: State) -> None:
        self._saved = SavedState.decode(state["mark"])

    def set_time(self, now_s: float, *, is_training: bool) -> None:
        pass

    def preview(self, time_s: int | None) -> None:
        pass

    def version_at(self, time_s: int | None) -> Version:  # noqa: ARG002
        return Version(0, 0, 0)

    def copy_from_first_rank(self, ranks: Ranks) -> None:
        pass

    def describe_steps(self) -> dict[str, Any]:
        return {}

    def _reject_training(self, *_: Any, **__: Any) -> Never:
        raise SpecError(
            "an embedding on replicas cannot be trained or changed; call eval() or "
            "requires_grad_(False), or train it through trilith.torch.connect()"
        )

    read_for_training = has_rows = prepare_step = step = assign = _reject_training
