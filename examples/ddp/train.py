"""Train embeddings in a plain DistributedDataParallel loop, and export the weights for the job in job.yaml.

torchrun --nproc-per-node 2 --master-addr 127.0.0.1 examples/ddp/train.py
"""

import csv
import sys
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import torch
import torch.distributed as dist
from ddp_ranker import build_mlp
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from trilith.torch import Embedding

LOG = Path(__file__).parents[1] / "data" / "recipes.csv"
OUTPUT = Path(__file__).parents[2] / "runs" / "ddp"
DIM = 8
EPOCHS = 3


class Model(nn.Module):
    """An MLP on the embeddings of a reader and a recipe."""

    def __init__(self) -> None:
        super().__init__()
        self.reader = Embedding(DIM, init_std=0.1)
        self.recipe = Embedding(DIM, init_std=0.1)
        self.mlp = build_mlp(2 * DIM)

    def forward(self, readers: list[str], recipes: list[str]) -> Tensor:
        return self.mlp(torch.cat([self.reader(readers), self.recipe(recipes)], 1))[:, 0]


def read_examples() -> list[tuple[str, str, int]]:
    """Return the reader, recipe and label of each example."""
    with LOG.open(newline="") as file:
        return [(row["reader"], row["recipe"], int(row["cooked"])) for row in csv.DictReader(file)]


def train(model: Model) -> None:
    """Train on this rank's share of the examples. Nothing in this loop is specific to Trilith."""
    wrapper = DistributedDataParallel(model)
    optimizer = torch.optim.Adagrad(wrapper.parameters(), lr=0.05)
    examples = read_examples()
    sampler = DistributedSampler(examples)

    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for readers, recipes, labels in DataLoader(examples, batch_size=32, sampler=sampler):
            optimizer.zero_grad()
            logits = wrapper(readers, recipes)
            nn.functional.binary_cross_entropy_with_logits(logits, labels.float()).backward()
            optimizer.step()


def export(model: Model) -> None:
    """Write the files that `init_from` in job.yaml names."""
    OUTPUT.mkdir(parents=True, exist_ok=True)
    for name, table in (("reader", model.reader), ("recipe", model.recipe)):
        ids, weights = table.export()
        columns = {"id": ids, "embedding": list(weights.numpy())}
        pq.write_table(pa.table(columns), OUTPUT / f"{name}.parquet")
    torch.save(model.mlp.state_dict(prefix="mlp."), OUTPUT / "layers.pt")


def main() -> None:
    """Train, export, and print one prediction to compare with the server's."""
    dist.init_process_group("gloo")
    model = Model()
    train(model)

    # Every rank holds the whole model, so one of them can export it alone.
    if dist.get_rank() == 0:
        export(model)
        with torch.no_grad():
            probability = model.eval()(["anna"], ["r01"]).sigmoid().item()
        sys.stdout.write(f"anna cooks r01 with probability {probability:.6f}\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
