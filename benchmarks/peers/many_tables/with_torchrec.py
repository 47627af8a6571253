"""One rank with TorchRec: DistributedModelParallel divides tables of a fixed size, and fuses their optimizer."""

from __future__ import annotations

from importlib import import_module
from typing import Any

import torch

from benchmarks.peers.many_tables import DIM, FEATURES, IDS_PER_FEATURE, LEARNING_RATE
from benchmarks.peers.many_tables.ranks import Ranker, joined_rank, train

# Only the peer's environment has these.
torchrec: Any = import_module("torchrec")
distributed_optim: Any = import_module("torch.distributed.optim")


def main() -> None:
    """Run the rank."""
    with joined_rank() as options:
        configs = [
            torchrec.EmbeddingBagConfig(IDS_PER_FEATURE, DIM, name, feature_names=[name])
            for name in FEATURES
        ]
        collection = torchrec.EmbeddingBagCollection(configs, device=torch.device("meta"))
        distributed_optim._apply_optimizer_in_backward(  # noqa: SLF001  # as TorchRec's tutorial does
            torch.optim.Adagrad, collection.parameters(), {"lr": LEARNING_RATE}
        )
        ranker = Ranker(collection)
        model = torchrec.distributed.DistributedModelParallel(ranker, device=torch.device("cpu"))
        optimizer = torch.optim.Adagrad(ranker.layers.parameters(), LEARNING_RATE)

        lengths = torch.ones(len(FEATURES) * options.batch_size, dtype=torch.int32)

        def to_input(ids: torch.Tensor) -> Any:
            return torchrec.KeyedJaggedTensor(FEATURES, ids.flatten(), lengths=lengths)

        train(options, model, optimizer, to_input)


if __name__ == "__main__":
    main()
