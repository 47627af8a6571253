"""Compare trilith.Model's speed on a DataFrame with that on Parquet, and on single records with River.

    python -m benchmarks.model_object [--single] [--quick] [--json FILE]      (needs the bench extra and MovieLens 100K)

Both libraries train a factorization machine of dimension 16 on the user and item IDs, to predict ratings of 4 and above.
Trilith's model is the default, which also has pair counts. River gets the IDs as strings, which it one-hot encodes.
Rounds alternate between the contenders.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pyarrow.csv

import trilith
from benchmarks.click_sets import DATA
from benchmarks.harness import finish, medians, notify, parse_options, seconds

if TYPE_CHECKING:
    from collections.abc import Callable

    from benchmarks.harness import Figures


def new_model() -> trilith.Model:
    return trilith.Model(label="liked", time="ts", features=["user", "item"], dim=16)


def predict_then_learn(predict: Callable[..., Any], learn: Callable[..., Any], events: Any) -> None:
    for x, y in events:
        predict(x)
        learn(x, y)


def fit_tables(frame: Any, file: Path) -> Figures:
    frame_s, file_s = seconds(new_model().fit, frame), seconds(new_model().fit, file)
    return {
        "fit_frame_vs_parquet": file_s / frame_s,
        "fit_frame_examples_per_s": len(frame) / frame_s,
    }


def single_records(events: Any) -> Figures:
    from river import facto

    ours, theirs = new_model(), facto.FMClassifier(n_factors=16, seed=0)
    our_s = seconds(predict_then_learn, ours.predict_one, ours.learn_one, events)
    their_s = seconds(predict_then_learn, theirs.predict_proba_one, theirs.learn_one, events)
    return {
        "single_records_vs_river": their_s / our_s,
        "single_records_per_s": len(events) / our_s,
        "river_records_per_s": len(events) / their_s,
    }


def main() -> None:
    """Run the benchmark."""
    options = parse_options(
        str(__doc__).splitlines()[0],
        needs=("river", "pandas"),
        single="measure only single records, in three rounds",
    )
    ratings = DATA / "movielens-100k/ml-100k.inter.gz"
    if not ratings.exists():
        notify(f"skipped: {ratings} is missing")
        return
    frame = pyarrow.csv.read_csv(ratings, parse_options=pyarrow.csv.ParseOptions(delimiter="\t"))
    frame = frame.rename_columns(["user", "item", "rating", "ts"]).sort_by("ts").to_pandas()
    frame = frame.assign(liked=frame.rating >= 4).head(5_000 if options.quick else len(frame))
    events = [
        ({"user": str(user), "item": str(item)}, liked)
        for user, item, liked in zip(frame.user, frame.item, frame.liked, strict=True)
    ]
    only_single = "single" in options.flags
    rounds = range(1 if options.quick else 3 if only_single else 7)
    single_records(events[:5_000])  # loads the kernels
    metrics = medians([single_records(events) for _ in rounds])
    if not only_single:
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder, "ratings.parquet")
            frame.to_parquet(file)
            fit_tables(frame, file)  # loads the kernels
            metrics |= medians([fit_tables(frame, file) for _ in rounds])
    finish(options, metrics)


if __name__ == "__main__":
    main()
