"""The EmbeddingBagCollection module, which looks up and trains many features at once (docs/design/library.md#collections)."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
import torch
from torch import nn

from trilith.base.errors import SpecError
from trilith.model.fids import IDENTITY_BITS, IDENTITY_MASK, SLOTS
from trilith.torch.bags import join_bags, read_features
from trilith.torch.fids import join_fids, original_ids, parse_fids
from trilith.torch.modules import Embedding
from trilith.torch.pooling import PooledEmbeddings, pool
from trilith.torch.storage import require_local

if TYPE_CHECKING:
    import numpy.typing as npt

    from trilith.base.arrays import Bool
    from trilith.torch.bags import FlatBags
    from trilith.torch.ids import Ids
    from trilith.torch.remote.tables import RemoteTables

Mode = Literal["sum", "mean"]


class _Place(NamedTuple):
    """The place of a feature's embeddings. Features that share their embeddings have the same one."""

    table: str
    slot: int
    dim: int


class EmbeddingBagCollection(nn.Module):
    """Pooled embeddings of many features, like TorchRec's module of this name, but for any integer or string IDs.

    All features of one dimension are in one table, which takes one lookup and one step. IDs are identified as in a job,
    so 12 and "12" are the same ID.

    Args:
        features: The embedding size of each feature, or the name of another feature whose embeddings it shares.
        tables: The result of `connect()`, to train on a job's shards, or of `connect_replicas()`.
        mode: How bags are pooled, for all features or by feature. The default is "sum".
        include_last_offset: Whether `offsets` end with the number of IDs.
        padding_idx: An ID that is left out of the bags of every feature.
        options: The other options of `Embedding`. They apply to each table.

    Examples:
        >>> bags = EmbeddingBagCollection({"user": 8, "item": 4, "history": "item"})
        >>> optimizer = torch.optim.Adagrad(bags.parameters(), lr=0.1)
        >>> pooled = bags({"user": ["ada", "bob"], "item": [7, 8], "history": [[8, 9], []]})
        >>> pooled["history"].shape, pooled.values().shape
        (torch.Size([2, 4]), torch.Size([2, 16]))
        >>> pooled.values().sum().backward()
        >>> optimizer.step()
        >>> bags.export("item")[0]
        array([7, 8, 9])
    """

    def __init__(
        self,
        features: Mapping[str, int | str],
        *,
        tables: RemoteTables | None = None,
        mode: Mode | Mapping[str, Mode] = "sum",
        include_last_offset: bool = False,
        padding_idx: int | str | None = None,
        **options: Any,
    ) -> None:
        super().__init__()
        dims = _own_dims(features)
        places = _local_places(dims) if tables is None else _places_on_shards(dims, tables)
        self._places = {
            name: places[value if isinstance(value, str) else name]
            for name, value in features.items()
        }
        # The features that only a loaded checkpoint had. Their rows stay in the tables, so their slots are taken.
        self._removed_places: dict[str, _Place] = {}
        self._is_local = tables is None
        self._mean_features = _mean_features(mode, features)
        self.include_last_offset = include_last_offset

        padding = parse_fids(0 if padding_idx is None else padding_idx, slot=0)
        if padding.shape:
            raise SpecError(f"padding_idx is {padding_idx!r}; set it to a single ID")
        self._padding_idx = padding_idx
        self._padding_identity = padding.keys[0]

        self._features_by_table: dict[str, list[str]] = {}
        for name, place in self._places.items():
            self._features_by_table.setdefault(place.table, []).append(name)

        # Each table is an Embedding whose keys are feature IDs.
        self.tables = nn.ModuleDict()
        for name, place in places.items():
            if place.table not in self.tables:
                remote = None if tables is None else tables[name]
                self.tables[place.table] = Embedding(place.dim, table=remote, **options)

        for table, names in self._features_by_table.items():
            storage = self._embedding(table)._storage  # noqa: SLF001
            storage.slots = {name: self._places[name].slot for name in names}

    @property
    def embedding_dims(self) -> dict[str, int]:
        """The embedding size of each feature, in the order of the result's columns."""
        return {name: place.dim for name, place in self._places.items()}

    @property
    def padding_idx(self) -> int | str | None:
        """The ID that is left out of all bags, or None."""
        return self._padding_idx

    @property
    def lr(self) -> float | None:
        """The fixed learning rate, or None to use that of the PyTorch optimizer. You can assign to it."""
        return self._embeddings()[0].lr

    @lr.setter
    def lr(self, lr: float | None) -> None:
        for embedding in self._embeddings():
            embedding.lr = lr

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(self, features: Any) -> PooledEmbeddings:
        """Return one pooled embedding of each feature for each example.

        Args:
            features: TorchRec's KeyedJaggedTensor, or a mapping from each feature to its IDs. These are one ID for each
                example, a matrix or a list of lists with one bag for each, or `Bags`. Other keys are ignored.
        """
        bags = read_features(features, self._places, include_last_offset=self.include_last_offset)
        by_table = {
            table: self._look_up(table, {name: bags[name] for name in names})
            for table, names in self._features_by_table.items()
        }

        parts = list(by_table.values())
        if len(parts) == 1:
            return PooledEmbeddings(parts[0], self.embedding_dims)

        by_feature: dict[str, torch.Tensor] = {}
        for table, names in self._features_by_table.items():
            by_feature.update(zip(names, by_table[table].chunk(len(names), 1), strict=True))
        values = torch.cat([by_feature[name] for name in self._places], 1)
        return PooledEmbeddings(values, self.embedding_dims)

    def set_time(self, now_s: float) -> None:
        """Set the event time of the next batch in seconds, as `Embedding.set_time()` does."""
        for embedding in self._embeddings():
            embedding.set_time(now_s)

    def export(self, feature: str) -> tuple[npt.NDArray[Any], torch.Tensor]:
        """Return a feature's IDs as a sorted NumPy array, and a copy of their embeddings as a float32 CPU tensor."""
        place = self._place(feature)
        embedding = self._embedding(place.table)
        keys, weights = embedding.export()
        fids = keys.view(np.uint64)  # those of an empty table are int64
        rows = np.flatnonzero(fids >> IDENTITY_BITS == place.slot)

        storage = require_local(embedding._storage, "export()")  # noqa: SLF001
        ids = original_ids(fids[rows], storage.names(fids[rows]))
        order = np.argsort(ids)
        return ids[order], weights[torch.from_numpy(rows[order])]

    def assign(self, feature: str, ids: Any, weights: Any) -> None:
        """Set the embeddings of some IDs of a feature, as `Embedding.assign()` does."""
        place = self._place(feature)
        fids = parse_fids(ids, place.slot)
        values = torch.as_tensor(weights)

        # Weights of a wrong shape are left for the embedding to reject.
        kept = self._non_padding_mask(fids)
        if kept is not None and values.shape == (*fids.shape, place.dim):
            values = values.reshape(-1, place.dim)[torch.from_numpy(kept)]
            fids = fids._replace(keys=fids.keys[kept], shape=(len(values),))
        self._embedding(place.table).assign(fids, values)

    def reset_parameters(self) -> None:
        """Remove the IDs of all features, together with their optimizer state, their counts and the time."""
        for embedding in self._embeddings():
            embedding.reset_parameters()
        self._removed_places = {}

    def get_extra_state(self) -> torch.Tensor:
        """Return the places of the features as JSON, in a tensor that every file format supports."""
        places = json.dumps(self._places | self._removed_places)
        return torch.frombuffer(bytearray(places.encode()), dtype=torch.uint8)

    def set_extra_state(self, state: torch.Tensor) -> None:
        """Raise SpecError before the tables are loaded, if a feature would not get its own embeddings."""
        if not self._is_local:
            return  # the job keeps each feature's slot
        places = json.loads(state.numpy(force=True).tobytes())
        saved = {name: _Place(*place) for name, place in places.items()}

        own_slots = {place.slot for place in self._places.values()}
        kept_slots = {place.slot for name, place in saved.items() if name in self._places}
        for name, place in saved.items():
            has_moved = self._places.get(name, place) != place
            if has_moved or place.slot in own_slots - kept_slots:
                raise SpecError(
                    f"the feature {name!r} has another position, size or name than in the "
                    f"checkpoint; list the checkpoint's features ({', '.join(saved)}) in that order "
                    "and with their sizes, and add new ones after them"
                )

        self._removed_places = {
            name: place
            for name, place in saved.items()
            if place.table in self.tables and place.slot not in own_slots
        }

    def extra_repr(self) -> str:
        return repr(self.embedding_dims)

    def _embeddings(self) -> list[Embedding]:
        return [self._embedding(table) for table in self._features_by_table]

    def _embedding(self, table: str) -> Embedding:
        return self.tables[table]  # type: ignore[return-value]

    def _place(self, feature: str) -> _Place:
        if feature not in self._places:
            raise ValueError(f"{feature!r} is no feature; choose one of {', '.join(self._places)}")
        return self._places[feature]

    def _non_padding_mask(self, fids: Ids) -> Bool | None:
        """Return a mask of the feature IDs that are not padding, or None if there is no padding among them."""
        if self._padding_idx is None:
            return None
        kept: Bool = fids.keys & np.uint64(IDENTITY_MASK) != self._padding_identity
        return None if kept.all() else kept

    def _look_up(self, table: str, bags: Mapping[str, FlatBags]) -> torch.Tensor:
        """Return the pooled embeddings of one table's features, with shape (examples, features * dim)."""
        for name in self._mean_features.intersection(bags):
            if bags[name].weights is not None:
                raise ValueError(f"feature {name!r} has weights; set its mode to sum, or omit them")

        features = list(bags.values())
        slots = [self._places[name].slot for name in bags]
        fids = join_fids([feature.ids for feature in features], slots)
        joined = join_bags(fids.keys, features)
        if (kept := self._non_padding_mask(fids)) is not None:
            joined = joined.select(kept)

        # With one ID in each bag, the rows of a lookup by example are the result already.
        embedding = self._embedding(table)
        if joined.lengths is None and joined.weights is None:
            keys = joined.ids.reshape(len(features), -1).T
            rows: torch.Tensor = embedding(fids._replace(keys=keys.flatten(), shape=keys.shape))
            return rows.flatten(1)

        rows = embedding(fids._replace(keys=joined.ids, shape=joined.ids.shape))
        return pool(rows, joined, [name in self._mean_features for name in bags])


def _own_dims(features: object) -> dict[str, int]:
    """Return the size of each feature that has its own embeddings. Raises SpecError if a feature is invalid."""
    if not isinstance(features, Mapping) or not 0 < len(features) < SLOTS:
        raise SpecError(
            f"features must map from 1 to {SLOTS - 1:,} names to their embedding sizes, as in "
            '{"user": 64, "item": 32}'
        )

    dims = {
        name: int(value)
        for name, value in features.items()
        if isinstance(value, (int, np.integer)) and value >= 1
    }
    for name, value in features.items():
        if not isinstance(name, str):
            raise SpecError(f"the feature {name!r} is not named by a string; name it by one")
        if name not in dims and not (isinstance(value, str) and value in dims):
            raise SpecError(
                f"the feature {name!r} is {value!r}; set it to an integer of 1 or more, or to the "
                "name of a feature that has a size"
            )
    return dims


def _local_places(dims: Mapping[str, int]) -> dict[str, _Place]:
    """Give each size a table, and number the features from 1, as a new job does."""
    return {
        name: _Place(f"dim_{dim}", slot, dim) for slot, (name, dim) in enumerate(dims.items(), 1)
    }


def _places_on_shards(dims: Mapping[str, int], tables: RemoteTables) -> dict[str, _Place]:
    places = {}
    for name, dim in dims.items():
        feature = tables[name]
        if feature.dim != dim:
            raise SpecError(
                f"the feature {name!r} has the size {dim}, but its table {feature.table!r} has dim: "
                f"{feature.dim} in the job file; set both to the same size"
            )
        # The prefix keeps a table's name, such as "items", from being that of a module's attribute.
        places[name] = _Place(f"table_{feature.table}", feature.slot, dim)
    return places


def _mean_features(mode: Mode | Mapping[str, Mode], features: Mapping[str, Any]) -> set[str]:
    modes = mode if isinstance(mode, Mapping) else dict.fromkeys(features, mode)
    for name, value in modes.items():
        if name not in features:
            raise SpecError(f"mode names {name!r}; choose from the features {', '.join(features)}")
        if value not in ("sum", "mean"):
            raise SpecError(f"mode is {value!r}; set it to sum or mean")
    return {name for name, value in modes.items() if value == "mean"}
