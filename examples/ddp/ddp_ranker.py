"""The dense layers that train.py trains, and that the job in job.yaml serves."""

import torch
from torch import Tensor, nn

from trilith import ModuleInputs, ModuleShapes


def build_mlp(width: int) -> nn.Module:
    """Return layers that map the concatenated embeddings to a logit."""
    return nn.Sequential(nn.Linear(width, 32), nn.ReLU(), nn.Linear(32, 1))


class Ranker(nn.Module):
    """The model of train.py without its tables, which the job holds."""

    def __init__(self, shapes: ModuleShapes) -> None:
        super().__init__()
        self.mlp = build_mlp(sum(shapes.dims.values()))

    def forward(self, x: ModuleInputs) -> Tensor:
        return self.mlp(torch.cat([x.embeddings["reader"], x.embeddings["recipe"]], 1))[:, 0]
