"""A module trains on all CPUs by default, and never on more threads than the user allows."""

import os
import subprocess
import sys

import pytest

pytest.importorskip("torch")
pytestmark = pytest.mark.system

# The program pretends to have four CPUs, and a module that is worth all of them.
PROGRAM = """
{before}
import torch
import trilith
from trilith.model.models.pytorch import model, threads

model._WORK_OF_A_THREAD = 1
threads.available_cpus = lambda: 4
counts = set()

class Ranker(torch.nn.Module):
    def __init__(self, shapes):
        super().__init__()
        self.top = torch.nn.Linear(shapes.dim, 1)

    def forward(self, x):
        if not x.is_synthetic:
            counts.add(torch.get_num_threads())
        return self.top(x.flat)[:, 0]

def print_threads_of_training():
    counts.clear()
    rows = [dict(item=n % 7, click=n % 2) for n in range(64)]
    trilith.Model("torch", module="__main__:Ranker", label="click", features=["item"]).fit(rows)
    print(max(counts))

print_threads_of_training()
torch.set_num_threads(1)
print_threads_of_training()
"""
AS_COMMAND = """
import sys
from trilith.base import thread_limit
from trilith.cli import app

thread_limit.available_cpus = lambda: 4
app.run_command = lambda _: None
sys.argv = ["trilith", "train"]
app.main()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "variable", "expected"),
    [
        ("", "1", 1),
        ("import torch; torch.set_num_threads(3)", None, 3),
        (AS_COMMAND, None, 4),
        (AS_COMMAND, "2", 2),
    ],
    ids=["variable", "call", "command", "command with variable"],
)
def test_training_stays_within_the_limit_of_the_user(before, variable, expected) -> None:
    environment = {name: value for name, value in os.environ.items() if "THREADS" not in name}
    if variable is not None:
        environment["OMP_NUM_THREADS"] = variable

    command = [sys.executable, "-W", "ignore", "-c", PROGRAM.format(before=before)]
    output = subprocess.check_output(command, env=environment, text=True)
    assert output.split() == [str(expected), "1"]
