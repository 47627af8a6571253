"""The benchmark of rankers with 400 features, and the columns that all its programs share.

A column's name starts with its owner: a user, a visit or an item. This module imports no library.
"""

from typing import Any

from benchmarks.peers import ACCUMULATOR, DENSE_RATE, DIM


def _names(kind: str, **counts: int) -> list[str]:
    return [f"{owner}_{kind}{at}" for owner, count in counts.items() for at in range(count)]


def is_item_column(name: str) -> bool:
    """Return whether a column differs between the candidates of a request."""
    return name.startswith("item")


# These are also the names in benchmarks.interactions, as benchmarks.scaling requires.
TIME, LABEL = "ts", "y"
HISTORY, HISTORY_LENGTH = "user_history", 200
SINGLES = ["user_id", "item_id", *_names("category", user=66, visit=66, item=66)]
LISTS = [HISTORY, *_names("tags", user=34, visit=33, item=33)]
# In these two lists, the columns of the context come first.
SPARSE = sorted(SINGLES + LISTS, key=is_item_column)
NUMBERS = _names("amount", user=34, visit=33, item=33)
CANDIDATES = 100
# These are the layers of Trilith's default DeepFM.
HIDDEN = 64
# The large rankers, by their number of dense weights: the rank of the cross layers, and the two hidden widths.
DCN_LAYERS = {"10M": (192, 1_024, 1_024), "30M": (512, 3_072, 1_536)}
# The rate of the narrow benchmark is too large for so many features.
EMBEDDING_RATE, INITIAL_SCALE = 0.002, 0.001


def ranker_job(file_format: str = "parquet") -> dict[str, Any]:
    """Return the job file of a DeepFM with default settings and a store."""
    lists = {"kind": "multi_valued"} | ({"separator": "|"} if file_format == "csv" else {})
    return {
        "job": "ranker",
        "source": {"format": file_format, "path": f"log.{file_format}"},
        "event_time": {"column": TIME, "unit": "s"},
        "label": {"column": LABEL},
        "features": [
            *({"name": name, "kind": "categorical"} for name in SINGLES),
            *({"name": name, **lists} for name in LISTS),
            *({"name": name, "kind": "numeric"} for name in NUMBERS),
        ],
        "model": {"kind": "deepfm"},
        "store": {"url": "store"},
        "admin": "off",
        "status_page": "off",
    }


def job_of_size(size: str) -> dict[str, Any]:
    """Return the job file of a size. A large ranker has the peer's module and optimizers, and default batches."""
    if size not in DCN_LAYERS:
        return ranker_job()
    module = {"module": f"{__name__}.dcn:Dcn", "arguments": {"size": size}, "raw_logits": True}
    rates = {"learning_rate": EMBEDDING_RATE, "initial_accumulator": ACCUMULATOR}
    table = {
        "optimizer": {"kind": "adagrad", **rates},
        "initializer": {"kind": "normal", "scale": INITIAL_SCALE},
    }
    return ranker_job() | {
        "model": {"kind": "torch", "dim": DIM, "device": "cpu", **module},
        "tables": {"default": table},
        "dense": {"optimizer": {"kind": "adam", "learning_rate": DENSE_RATE}},
    }
