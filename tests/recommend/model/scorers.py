"""A PyTorch module for the feeds of tests."""

from torch import cat, nn


class Product(nn.Module):
    """Reads the product of the first two embeddings, and the numbers."""

    def __init__(self, shapes):
        super().__init__()
        self.output = nn.Linear(shapes.dim + len(shapes.numbers), shapes.labels)

    def forward(self, x):
        return x.linear[:, None] + self.output(cat([x.ids[:, 0] * x.ids[:, 1], x.numbers], 1))
