"""Test claims from papers, and compare Trilith with other tools. The results are in docs/reference/evidence.md.

    python -m experiments all                 run everything
    python -m experiments collisions sync     run these experiments
    python -m experiments admission --full    use full datasets and more seeds
    python -m experiments all --docs          also update docs/reference/evidence.md
    python -m experiments recommend --only globo rules trilith    select logs and methods
    python -m experiments bandit --only change letter trilith vw  select scenarios, worlds and agents
    python -m experiments feed --only pure news-warm trilith      the same for feeds

Each experiment writes NAME.md, NAME.json and NAME.png. Install the `experiments` extra, and set TRILITH_DATA to the public datasets.
If an experiment fails, the others still run, and the exit code is 1.
"""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from importlib import import_module
from pathlib import Path

from experiments.finding import Effort, UnknownPartError, as_json, as_markdown, with_tables, write

# Modules with find(effort) -> Finding.
CLAIMS = {
    "river": "comparison with River on MovieLens 100K, in time order",
    "folds": "comparison with Surprise on random folds of MovieLens 100K",
    "nightly": "LightGBM and CatBoost with live statistics, retrained each night",
    "delayed": "LightGBM on logs with delayed labels, and a backtest versus a real closed loop",
    "recommend": "top-10 recommendations versus popularity, item-to-item rules, ALS, EASE and SASRec",
    "tables": "the default model versus LightGBM, CatBoost and Vowpal Wabbit, with CPU time",
    "memory": "log loss of a full table versus the hashing trick, at equal bytes",
    "collisions": "collision-free versus hashed embeddings (Monolith, figure 7)",
    "sync": "AUC by sync interval (Monolith, table 2)",
    "lost_updates": "AUC when shards revert to a snapshot (Monolith, 3.2.2)",
    "admission": "memory saved by not admitting rare IDs (McMahan et al., table 2)",
    "expiry": "memory saved by expiring unused IDs (Monolith, 2.1)",
    "optimizers": "FTRL sparsity and per-coordinate learning rates (McMahan et al., table 1; He et al., 3.2)",
    "encoding": "quantized weights (McMahan et al., 4.1)",
    "negatives": "negative downsampling (McMahan et al., 4.6)",
    "confidence": "accuracy of uncertainty estimates (McMahan et al., 6)",
    "freshness": "quality by model age in days (He et al., figure 2)",
    "spectrum": "daily updates versus online training and base models",
    "workers": "model quality with 1 to 32 workers",
    "false_alarms": "log loss and records that the guard's false alarms cost on real logs",
    "forgetting": "how much forgetting replay prevents",
    "bandit": "clicks earned in a closed loop, versus Vowpal Wabbit and linear bandits",
    "feed": "clicks earned by a feed, versus popularity, item-to-item rules and two stages with LightGBM",
}
PAGE = Path(__file__).resolve().parents[1] / "docs" / "reference" / "evidence.md"
# The page states only the conclusions of these experiments, so --docs has nothing to write for them.
WITHOUT_FIGURES = ("lost_updates", "encoding", "freshness", "forgetting")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m experiments",
        description=__doc__,
        epilog="\n".join(f"  {name:14}{what}" for name, what in CLAIMS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "names",
        nargs="+",
        choices=["all", *CLAIMS],
        metavar="NAME",
        help="experiments to run, or all",
    )
    sizes = parser.add_mutually_exclusive_group()
    sizes.add_argument("--full", action="store_true", help="use full datasets and ten seeds")
    sizes.add_argument("--quick", action="store_true", help="run a small smoke test")
    parser.add_argument(
        "--seeds",
        type=int,
        metavar="N",
        help="number of seeds, at least 2 (default: 5; bandit and feed: 3)",
    )
    parser.add_argument(
        "--only",
        nargs="+",
        default=[],
        metavar="PART",
        help="parts of recommend, bandit or feed to run",
    )
    parser.add_argument("--out", type=Path, default=Path("runs/experiments"), metavar="FOLDER")
    parser.add_argument(
        "--docs", action="store_true", help=f"also write to docs/reference/{PAGE.name}"
    )
    return parser


def run(name: str, effort: Effort, command: str, out: Path, *, docs: bool) -> None:
    """One experiment. command: that repeats it."""
    print(f"\n== {name}: {CLAIMS[name]}; seeds {', '.join(map(str, effort.seeds))}", flush=True)
    finding = import_module(f"experiments.{name}").find(effort)
    found = as_json(finding, command, effort.seeds)
    write(out, name, found, finding.figure)
    (out / f"{name}.md").write_text(as_markdown(found), "utf-8")
    print(f"\n{as_markdown(found)}plot: {out / name}.png", flush=True)
    if docs and name not in WITHOUT_FIGURES:
        write(PAGE.with_suffix(""), name, found, finding.figure)
        PAGE.write_text(with_tables(PAGE.read_text("utf-8"), name, found), "utf-8")


def main(*names: str) -> None:
    """Run those of the command line, and these."""
    parser = _parser()
    given = parser.parse_args([*names, *sys.argv[1:]])
    if given.seeds is not None and given.seeds < 2:
        parser.error("--seeds must be at least 2 to compute a confidence interval")
    if given.only and (given.names not in (["recommend"], ["bandit"], ["feed"]) or given.docs):
        parser.error("--only applies to recommend, bandit or feed alone, and without --docs")
    effort = Effort(range(0), "full" if given.full else "quick" if given.quick else "usual")
    options = effort.of(" --quick", "", " --full") + (
        f" --seeds {given.seeds}" if given.seeds else ""
    )
    options += f" --only {' '.join(given.only)}" if given.only else ""
    ends = []
    for name in CLAIMS if "all" in given.names else given.names:
        began_s, end = time.monotonic(), "done"
        usual = 3 if name in ("bandit", "feed") else 5
        seeds = range(1, 1 + (given.seeds or effort.of(2, usual, 10)))
        effort = Effort(seeds, effort.size, tuple(given.only), given.out / "cache")
        try:
            run(name, effort, f"{parser.prog} {name}{options}", given.out, docs=given.docs)
        except ModuleNotFoundError as error:
            end = f"needs {error.name}; pip install '.[experiments]'"
        except (FileNotFoundError, UnknownPartError) as error:
            end = str(error)
        except Exception as error:  # noqa: BLE001  # it is told, and the others still run
            traceback.print_exc()
            end = f"failed with {type(error).__name__}; see above"
        ends.append((name, time.monotonic() - began_s, end))
    print()
    for name, took_s, end in ends:
        print(f"{name:14}{took_s:5.0f} s  {end}")
    sys.exit(any(end != "done" for _, _, end in ends))
