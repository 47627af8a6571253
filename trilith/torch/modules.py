"""The Embedding and EmbeddingBag modules."""

from __future__ import annotations

import operator
from typing import TYPE_CHECKING, Any, Literal, Never, Self

import numpy as np
import torch
from torch.nn import functional

from trilith.base.errors import SpecError
from trilith.ps.admission import DEFAULT_REMEMBERED_FIDS
from trilith.torch.bags import bag_bounds
from trilith.torch.fids import parse_fids
from trilith.torch.ids import Ids, common_id_type, parse_ids
from trilith.torch.optimizers import build_optimizer
from trilith.torch.remote.tables import RemoteFeature
from trilith.torch.storage import Settings, Storage, require_local
from trilith.torch.storage_module import StorageModule
from trilith.torch.unsupported import UNSUPPORTED, describe_unsupported, reject_unsupported

if TYPE_CHECKING:
    from collections.abc import Mapping

    import numpy.typing as npt

    from trilith.base.arrays import Bool
    from trilith.torch.base_storage import BaseStorage


_DEFAULT_INIT_STD = 0.01


class _TableModule(StorageModule):
    """The table, settings and state that Embedding and EmbeddingBag share."""

    # These attributes of PyTorch's modules have no effect.
    max_norm = None
    norm_type = 2.0
    scale_grad_by_freq = False
    sparse = False

    _feature: RemoteFeature | None = None  # the pickles of earlier releases lack it

    def __init__(
        self,
        embedding_dim: int,
        *no_size: Never,
        table: RemoteFeature | None = None,
        padding_idx: int | str | None = None,
        optimizer: str | Mapping[str, Any] | None = None,
        lr: float | None = None,
        init_std: float = _DEFAULT_INIT_STD,
        min_count: int = 1,
        filter_size: int = DEFAULT_REMEMBERED_FIDS,
        ttl_steps: int | None = None,
        ttl_s: int | None = None,
        capacity_rows: int | None = None,
        seed: int | None = None,
        device: torch.device | str | None = None,
        dtype: torch.dtype | None = None,
        sparse: bool = False,
        norm_type: float = 2.0,
        **unsupported: Any,
    ) -> None:
        if no_size:
            raise TypeError(
                f"{type(self).__name__} grows as needed, so it takes no num_embeddings; pass only "
                "embedding_dim, and the other options by keyword"
            )
        reject_unsupported(unsupported)
        if not isinstance(table, RemoteFeature | None):
            raise TypeError(
                f"table is a {type(table).__name__}; pass one feature of a job, as in "
                'table=trilith.torch.connect(store)["user"]'
            )
        if ttl_steps is not None and ttl_s is not None:
            raise SpecError("ttl_steps and ttl_s are both set; set only one of them")

        # This has the padding ID's key, with the shape (), or no key if there is no padding.
        padding = _parse([] if padding_idx is None else padding_idx, table)
        if padding_idx is not None and padding.shape:
            raise SpecError(f"padding_idx is {padding_idx!r}; set it to a single ID")

        storage: BaseStorage
        if table is None:
            if seed is None:
                seed = int(torch.randint(1 << 62, (), device="cpu"))
            settings = Settings(
                embedding_dim=_require_positive_int("embedding_dim", embedding_dim),
                init_std=float(init_std),
                seed=operator.index(seed),
                min_count=_require_positive_int("min_count", min_count),
                filter_size=_require_positive_int("filter_size", filter_size),
                ttl_steps=_positive_int_or_none("ttl_steps", ttl_steps),
                ttl_s=_positive_int_or_none("ttl_s", ttl_s),
                capacity_rows=_positive_int_or_none("capacity_rows", capacity_rows),
            )
            sparse_optimizer, optimizer_lr = (
                (None, None) if optimizer is None else build_optimizer(optimizer)
            )
            storage = Storage(settings, sparse_optimizer, padding.id_type)
        else:
            is_set = {
                "init_std": init_std != _DEFAULT_INIT_STD,
                "seed": seed is not None,
                "min_count": min_count != 1,
                "filter_size": filter_size != DEFAULT_REMEMBERED_FIDS,
                "ttl_steps": ttl_steps is not None,
                "ttl_s": ttl_s is not None,
                "capacity_rows": capacity_rows is not None,
            }
            table.check_options(embedding_dim, is_set)
            storage = table.tables.new_storage(table, optimizer)
            optimizer_lr = storage.lr

        super().__init__(storage, device, dtype)
        self.lr = optimizer_lr if lr is None else lr
        self._feature = table
        self.sparse = sparse
        self.norm_type = norm_type
        self._padding_idx = padding_idx
        self._padding = padding

    @classmethod
    def from_pretrained(cls, embeddings: Any, freeze: bool = True, **options: Any) -> Self:
        """Create a module in which the IDs 0 to n - 1 have the rows of a matrix with shape (n, embedding_dim).

        As in PyTorch, a negative `padding_idx` counts from the end. The other options are those of the constructor.
        """
        weights = torch.as_tensor(embeddings)
        if weights.ndim != 2:
            raise ValueError(f"embeddings must have two dimensions, not {weights.ndim}")
        row_count, embedding_dim = weights.shape

        padding_idx = options.get("padding_idx")
        if isinstance(padding_idx, (int, np.integer)) and -row_count <= padding_idx < row_count:
            options["padding_idx"] = int(padding_idx) % row_count
            # A bag leaves out its padding, but nn.Embedding would return this row.
            if issubclass(cls, Embedding) and weights[padding_idx].any():
                raise SpecError(
                    "a padding vector other than zeros is not supported; set the row "
                    f"{padding_idx} of the embeddings to zeros, or leave out padding_idx"
                )

        module = cls(embedding_dim, **{"device": weights.device, "dtype": weights.dtype, **options})
        module.assign(np.arange(row_count), weights)
        return module.requires_grad_(not freeze)

    def __getattr__(self, name: str) -> Any:
        if name in UNSUPPORTED:
            raise AttributeError(describe_unsupported(name))
        return super().__getattr__(name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in UNSUPPORTED:
            reject_unsupported({name: value})
        super().__setattr__(name, value)

    @property
    def padding_idx(self) -> int | str | None:
        """The ID that reads as zeros and is never trained, or None."""
        return self._padding_idx

    def __len__(self) -> int:
        """Return the number of IDs that have an unexpired embedding."""
        return len(require_local(self._storage, "len()"))

    def __bool__(self) -> bool:
        """Return True even without IDs, as other modules do."""
        return True

    def __contains__(self, one_id: int | str) -> bool:
        """Return whether an ID has an unexpired embedding."""
        return bool(self._storage.contains(self._parse_input_ids(one_id)).item())

    def reset_parameters(self) -> None:
        """Remove all IDs, together with their optimizer state, their counts and the time."""
        storage = require_local(self._storage, "reset_parameters()")
        storage.load(Storage(storage.settings, storage.optimizer, self._padding.id_type).state())

    def export(self) -> tuple[npt.NDArray[Any], torch.Tensor]:
        """Return all IDs as a sorted NumPy array, and a copy of their embeddings as a float32 CPU tensor."""
        self._accumulator.warn_if_never_stepped()
        ids, weights = require_local(self._storage, "export()").export()
        return ids, torch.from_numpy(weights)

    def assign(self, ids: Any, weights: Any) -> None:
        """Set the embeddings of some IDs, for example to pretrained vectors, and reset their optimizer state.

        The IDs bypass `min_count`. The padding ID is skipped.
        """
        parsed = self._parse_input_ids(ids)
        values = torch.as_tensor(weights).to("cpu", torch.float32).numpy(force=True)
        shape = (*parsed.shape, self.embedding_dim)
        if values.shape != shape:
            raise ValueError(f"weights must have shape {shape}, not {values.shape}")
        if not np.isfinite(values).all():
            raise ValueError("weights must be finite, but contain NaN or infinity")

        values = values.reshape(-1, self.embedding_dim)
        kept = self._non_padding_mask(parsed)
        if kept is not None:
            parsed = parsed._replace(keys=parsed.keys[kept])
            values = values[kept]
        self._storage.assign(parsed, values, is_training=self.training)

    def extra_repr(self) -> str:
        storage = self._storage
        shown: dict[str, object] = {
            "table": None if self._feature is None else self._feature.name,
            "padding_idx": self.padding_idx,
            "optimizer": None if storage.optimizer is None else storage.optimizer.name,
            "lr": self.lr,
        }
        if isinstance(storage, Storage):
            shown |= {
                "min_count": storage.settings.min_count if storage.settings.min_count > 1 else None,
                "ttl_steps": storage.settings.ttl_steps,
                "ttl_s": storage.settings.ttl_s,
                "ids": len(self),
            }
        options = (f"{key}={value!r}" for key, value in shown.items() if value is not None)
        return ", ".join([str(self.embedding_dim), *options])

    def _parse_input_ids(self, ids: Any) -> Ids:
        """Parse IDs, and give them the type that also covers the table's IDs. Raises TypeError if there is none."""
        if torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
            raise RuntimeError(
                "a trace would record these embeddings as constants; trace only the layers after them"
            )
        parsed = ids if isinstance(ids, Ids) else _parse(ids, self._feature)
        known = common_id_type(self._storage.id_type, self._padding.id_type)
        id_type = common_id_type(known, parsed.id_type)
        return parsed if id_type == parsed.id_type else parsed._replace(id_type=id_type)

    def _non_padding_mask(self, ids: Ids) -> Bool | None:
        """Return a mask of the IDs that are not padding, or None if there is no padding among them."""
        if self._padding_idx is None:
            return None
        kept: Bool = ids.keys != self._padding.keys[0]
        return None if kept.all() else kept


class Embedding(_TableModule):
    """A replacement for `torch.nn.Embedding` that gives every 64-bit integer or string ID its own embedding.

    `optimizer.step()` updates the embeddings and adds the new IDs, if the optimizer has this module's
    `parameters()`. An ID without an embedding reads as its initial value, or as zeros if `min_count` is set.
    The gradient of those zeros is dropped.
    Under `DistributedDataParallel`, every rank holds the whole table, unless it is in a job.

    Args:
        table: A feature from `connect()` or `connect_replicas()`, to keep the embeddings in that job. The job file
            then replaces the options from `init_std` to `capacity_rows`.
        padding_idx: An ID that reads as zeros and is never trained.
        optimizer: A sparse optimizer, such as `"rowwise_adagrad"` or `{"kind": "ftrl", "l1": 0.1}`. By default, the
            embeddings follow the PyTorch optimizer, which must be SGD, Adagrad, Adam, AdamW or SparseAdam.
        lr: A fixed learning rate. By default, the parameter group's rate applies, so schedulers work.
        init_std: The standard deviation of the normally distributed initial values.
        seed: Their seed. The default is drawn from PyTorch's generator.
        min_count: An ID gets an embedding once it has occurred this many times in training.
        filter_size: The approximate number of recent IDs that are counted, at 32 bytes each.
        ttl_steps: An embedding expires if it is not trained for this many steps.
        ttl_s: The same in seconds of the time that you pass to `set_time()`.
        capacity_rows: An optional limit on the number of IDs. A step that could exceed it raises an error.
        device: The device of the output. The table itself is in CPU memory.
        dtype: The type of the output. The table itself is float32.
        sparse: It has no effect, because the gradient always has only the rows of the batch.
        norm_type: It has no effect, because `max_norm` is not supported. Neither is `scale_grad_by_freq`.

    Examples:
        >>> users = Embedding(8)
        >>> optimizer = torch.optim.Adagrad(users.parameters(), lr=0.1)
        >>> users(["ada", "bob", "ada"]).sum().backward()
        >>> optimizer.step()
        >>> len(users), users([["ada", "eve"]]).shape
        (2, torch.Size([1, 2, 8]))
    """

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(self, input: Any) -> torch.Tensor:  # noqa: A002
        """Return the embeddings of a tensor, array or list of IDs, with shape (*input.shape, embedding_dim)."""
        ids = self._parse_input_ids(input)
        return self._look_up(ids, self._non_padding_mask(ids), ids.shape)


class EmbeddingBag(_TableModule):
    """A replacement for `torch.nn.EmbeddingBag` that pools the embeddings of 64-bit integer or string IDs.

    `mode` and `include_last_offset` are as in PyTorch. The other options are those of `Embedding`. The padding
    ID is left out of its bag, and an empty bag yields zeros.

    Examples:
        >>> tags = EmbeddingBag(8, mode="sum")
        >>> tags(["vegan", "quick", "soup"], offsets=[0, 2]).shape
        torch.Size([2, 8])
    """

    def __init__(
        self,
        embedding_dim: int,
        *no_size: Never,
        mode: Literal["sum", "mean", "max"] = "mean",
        include_last_offset: bool = False,
        **options: Any,
    ) -> None:
        if mode not in ("sum", "mean", "max"):
            raise SpecError(f"mode is {mode!r}; set it to sum, mean or max")
        super().__init__(embedding_dim, *no_size, **options)
        self.mode = mode
        self.include_last_offset = include_last_offset

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(
        self,
        input: Any,  # noqa: A002
        offsets: Any = None,
        per_sample_weights: Any = None,
    ) -> torch.Tensor:
        """Return one pooled embedding for each bag, with shape (bags, embedding_dim).

        Args:
            input: IDs with shape (bags, size), or the IDs of all bags in one dimension.
            offsets: The start of each bag in a one-dimensional input.
            per_sample_weights: A factor for each ID, with the shape of `input`. It needs `mode="sum"`.
        """
        ids = self._parse_input_ids(input)
        bounds = bag_bounds(ids.shape, offsets, include_last_offset=self.include_last_offset)
        kept = self._non_padding_mask(ids)
        rows = self._look_up(ids, kept, ids.keys.shape)

        # `rows` has one embedding per input ID. Pool those that are not padding, and count the bags' bounds among them.
        positions = np.arange(ids.keys.size) if kept is None else np.flatnonzero(kept)
        if kept is not None:
            bounds = np.searchsorted(positions, bounds)
        indices = torch.from_numpy(positions).to(rows.device)

        weights = None
        if per_sample_weights is not None:
            weights = torch.as_tensor(per_sample_weights, dtype=rows.dtype, device=rows.device)
            if weights.shape != ids.shape:
                raise ValueError(
                    f"per_sample_weights must have the input's shape {ids.shape}, not {tuple(weights.shape)}"
                )
            weights = weights.reshape(-1)[indices]

        starts = torch.from_numpy(bounds[:-1]).to(rows.device)
        return functional.embedding_bag(
            indices, rows, starts, mode=self.mode, per_sample_weights=weights
        )

    def extra_repr(self) -> str:
        return f"{super().extra_repr()}, mode={self.mode!r}"


def _parse(ids: Any, feature: RemoteFeature | None) -> Ids:
    return parse_ids(ids) if feature is None else parse_fids(ids, feature.slot)


def _positive_int_or_none(name: str, value: int | None) -> int | None:
    return None if value is None else _require_positive_int(name, value)


def _require_positive_int(name: str, value: Any) -> int:
    if not isinstance(value, (int, np.integer)) or value < 1:
        raise SpecError(f"{name} is {value!r}; set it to an integer of 1 or more")
    return int(value)
