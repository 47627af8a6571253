"""Train PyTorch's DeepFM in two processes without locks (Hogwild, Niu et al. 2011), as the baseline of benchmarks.scaling.

    python -m benchmarks.hogwild LOG BATCH_SIZE RESULT.json

The processes share all weights and the embeddings' AdaGrad sums. Each has one thread, its own Adam moments, and half
of the log's partitions. Each batch is predicted before the model trains on it.
"""

from __future__ import annotations

import importlib
import json
import multiprocessing
import sys
import time
from itertools import zip_longest
from pathlib import Path
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.torch_deepfm import TorchDeepFm

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

TIME, LABEL = "ts", "y"
PROCESSES = 2
# The shape of Trilith's default DeepFM.
DIM, HIDDEN = 16, (256, 128)
# At least twice the IDs of the synthetic log, so that frequent IDs rarely collide.
_ROWS = 1 << 21
_CHUNK_RECORDS = 16_384


def partitions_of(log: Path) -> list[Path]:
    """Return the files of a log."""
    return sorted(log.glob("*.parquet"))


def id_columns(log: Path) -> list[str]:
    """Return the names of all columns except the time and the label."""
    names = pq.read_schema(partitions_of(log)[0]).names
    return [name for name in names if name not in (TIME, LABEL)]


def merged_chunks(files: Sequence[Path], size: int) -> Iterator[pa.Table]:
    """Yield the next `size` records of each file together, sorted by time."""
    readers = [pq.ParquetFile(file).iter_batches(size, use_threads=False) for file in files]
    for chunks in zip_longest(*readers):
        yield pa.Table.from_batches([one for one in chunks if one is not None]).sort_by(TIME)


def train(log: Path, batch_size: int) -> dict[str, float]:
    """Train for one pass, and return its start as a Unix time, its duration, examples and log loss."""
    model = TorchDeepFm(id_columns(log), [], DIM, HIDDEN, rows=_ROWS)
    model.share_memory()
    # Adam's moments for inactive units decay to subnormal numbers, which would slow down a long run.
    importlib.import_module("torch").set_flush_denormal(True)
    context = multiprocessing.get_context("fork")
    losses, examples = context.RawArray("d", PROCESSES), context.RawArray("q", PROCESSES)
    chunk_size = batch_size * max(1, _CHUNK_RECORDS // batch_size)

    def work(rank: int) -> None:
        for chunk in merged_chunks(partitions_of(log)[rank::PROCESSES], chunk_size):
            losses[rank] += model.learn(chunk, LABEL, batch_size)
            examples[rank] += chunk.num_rows

    processes = [context.Process(target=work, args=(rank,)) for rank in range(PROCESSES)]
    began_s = time.time()
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    if any(process.exitcode for process in processes):
        sys.exit("a training process failed; see its message above")
    return {
        "began_s": began_s,
        "elapsed_s": time.time() - began_s,
        "examples": sum(examples),
        "log_loss": sum(losses) / sum(examples),
    }


def main() -> None:
    """Train, and write the result."""
    log, batch_size, result = sys.argv[1:]
    Path(result).write_text(json.dumps(train(Path(log), int(batch_size))))


if __name__ == "__main__":
    main()
