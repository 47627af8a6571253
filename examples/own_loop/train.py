"""Train with Ray Train, with the embeddings on the shards of the job in job.yaml. It needs `pip install "ray[train]"`.

trilith serve examples/own_loop/job.yaml
python examples/own_loop/train.py --workers 2 --epochs 3

Run it again with more epochs to resume, with any number of workers.
"""

import argparse
import csv
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import ray.train
import torch
from ray.train import Checkpoint, FailureConfig, RunConfig, ScalingConfig
from ray.train.torch import TorchTrainer, prepare_model
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler

import trilith.torch

LOG = Path(__file__).resolve().parents[1] / "data" / "recipes.csv"
RUNS = Path(__file__).resolve().parents[2] / "runs" / "own-loop"
STORE = RUNS / "store"
DIM = 8
BATCH_SIZE = 48  # of all workers together


class Model(nn.Module):
    """An MLP on the embeddings of a reader and a recipe. `tables` is a connection to the shards or the replicas."""

    def __init__(self, tables: Mapping[str, Any]) -> None:
        super().__init__()
        self.reader = trilith.torch.Embedding(DIM, table=tables["reader"])
        self.recipe = trilith.torch.Embedding(DIM, table=tables["recipe"])
        self.mlp = nn.Sequential(nn.Linear(2 * DIM, 16), nn.ReLU(), nn.Linear(16, 1))

    def forward(self, readers: list[str], recipes: list[str]) -> Tensor:
        return self.mlp(torch.cat([self.reader(readers), self.recipe(recipes)], 1))[:, 0]


def read_examples() -> list[tuple[str, str, int]]:
    """Return the reader, recipe and label of each example."""
    with LOG.open(newline="") as file:
        return [(row["reader"], row["recipe"], int(row["cooked"])) for row in csv.DictReader(file)]


def save(model: Model, optimizer: torch.optim.Optimizer, epochs: int) -> None:
    """Report a checkpoint. It has no embeddings, but names a snapshot of them in the job's store."""
    with tempfile.TemporaryDirectory() as folder:
        checkpoint = None
        if ray.train.get_context().get_world_rank() == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
            torch.save({**state, "epochs": epochs}, Path(folder, "state.pt"))
            checkpoint = Checkpoint.from_directory(folder)
        ray.train.report({"epochs": epochs}, checkpoint)


def read_state(checkpoint: Checkpoint) -> dict[str, Any]:
    """Return the contents of a checkpoint."""
    with checkpoint.as_directory() as folder:
        return torch.load(Path(folder, "state.pt"), weights_only=True)


def train(config: dict[str, int]) -> None:
    """Train on one worker. Only the call of connect() is specific to Trilith."""
    torch.manual_seed(0)
    model = Model(trilith.torch.connect(STORE))
    wrapper = prepare_model(model)
    optimizer = torch.optim.Adagrad(wrapper.parameters(), lr=0.05)

    first_epoch = 0
    if checkpoint := ray.train.get_checkpoint():
        state = read_state(checkpoint)
        model.load_state_dict(state["model"])  # this also restores the tables
        optimizer.load_state_dict(state["optimizer"])
        first_epoch = state["epochs"]
    else:
        # The tables outlive the workers, so a restart in the first epoch needs a checkpoint too.
        save(model, optimizer, epochs=0)

    examples = read_examples()
    sampler = DistributedSampler(examples)
    loader = DataLoader(examples, BATCH_SIZE // sampler.num_replicas, sampler=sampler)
    for epoch in range(first_epoch, config["epochs"]):
        sampler.set_epoch(epoch)
        for readers, recipes, labels in loader:
            optimizer.zero_grad()
            logits = wrapper(readers, recipes)
            nn.functional.binary_cross_entropy_with_logits(logits, labels.float()).backward()
            optimizer.step()
        save(model, optimizer, epoch + 1)


def main() -> None:
    """Train, and print one prediction of the last checkpoint."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--epochs", type=int, default=3)
    arguments = parser.parse_args()

    trainer = TorchTrainer(
        train,
        train_loop_config={"epochs": arguments.epochs},
        scaling_config=ScalingConfig(num_workers=arguments.workers),
        run_config=RunConfig("loop", str(RUNS), failure_config=FailureConfig(max_failures=2)),
    )
    state = read_state(trainer.fit().checkpoint)

    # A server would use trilith.torch.connect_replicas("127.0.0.1:8500") instead.
    with trilith.torch.connect(STORE, read_only=True) as tables, torch.no_grad():
        model = Model(tables).eval()
        model.load_state_dict(state["model"])
        probability = model(["anna"], ["r01"]).sigmoid().item()
    sys.stdout.write(f"anna cooks r01 with probability {probability:.6f}\n")


if __name__ == "__main__":
    main()
