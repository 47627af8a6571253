"""Put what papers claim, and what teams run today, to the test. docs/reference/evidence.md says what came of it.

    python -m experiments all                 everything, in about half an hour on 2 cores
    python -m experiments collisions sync     these; each takes minutes at most
    python -m experiments admission --full    whole streams and more seeds
    python -m experiments all --docs          and put tables and plots into docs/reference/evidence.md

Each writes NAME.md, NAME.json and NAME.png. It needs the extra `experiments`, and public data where TRILITH_DATA points.
It ends with 1 where one could not be run; the others still are.
"""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from importlib import import_module
from pathlib import Path

from experiments.finding import Effort, as_json, as_markdown, with_tables, write

# Modules with find(effort) -> Finding.
CLAIMS = {
    "river": "River's matrix factorisation on MovieLens 100K, in the order of time",
    "folds": "Surprise's table of MovieLens 100K, on random folds",
    "nightly": "LightGBM and CatBoost over live counters, retrained each night",
    "bars": "the protocol of BARS on the heads of Criteo and Avazu",
    "collisions": "a row for each id against hashed ids (Monolith, figure 7)",
    "sync": "AUC by the interval between syncs (Monolith, table 2)",
    "lost_updates": "AUC where shards fall back to a snapshot (Monolith, 3.2.2)",
    "admission": "memory saved on rare ids (McMahan et al., table 2)",
    "expiry": "memory saved on ids that stay away (Monolith, 2.1)",
    "optimizers": "FTRL's sparsity, and rates by coordinate (McMahan et al., table 1; He et al., 3.2)",
    "encoding": "weights in fewer bits (McMahan et al., 4.1)",
    "negatives": "learning from a share of the negatives (McMahan et al., 4.6)",
    "confidence": "whether the model knows how sure it is (McMahan et al., 6)",
    "freshness": "a model that is days old (He et al., figure 2)",
    "spectrum": "from a new model each day to one that learns from each event, and tiers",
    "workers": "model quality with 1 to 32 workers",
    "forgetting": "what replay keeps of the past",
    "bandit": "what exploration costs and saves",
}
PAGE = Path(__file__).resolve().parents[1] / "docs" / "reference" / "evidence.md"


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m experiments",
        description=__doc__,
        epilog="\n".join(f"  {name:14}{what}" for name, what in CLAIMS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="+", choices=["all", *CLAIMS], metavar="NAME", help="or all")
    sizes = parser.add_mutually_exclusive_group()
    sizes.add_argument("--full", action="store_true", help="whole streams and ten seeds")
    sizes.add_argument("--quick", action="store_true", help="to see that it works")
    parser.add_argument("--seeds", type=int, metavar="N", help="2 or more; default: 5")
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
    if docs:
        write(PAGE.with_suffix(""), name, found, finding.figure)
        PAGE.write_text(with_tables(PAGE.read_text("utf-8"), name, found), "utf-8")


def main(*names: str) -> None:
    """Run those of the command line, and these."""
    parser = _parser()
    given = parser.parse_args([*names, *sys.argv[1:]])
    if given.seeds is not None and given.seeds < 2:
        parser.error("--seeds: an interval needs 2 or more")
    effort = Effort(range(0), "full" if given.full else "quick" if given.quick else "usual")
    effort = Effort(range(1, 1 + (given.seeds or effort.of(2, 5, 10))), effort.size)
    options = effort.of(" --quick", "", " --full") + (
        f" --seeds {given.seeds}" if given.seeds else ""
    )
    ends = []
    for name in CLAIMS if "all" in given.names else given.names:
        began_s, end = time.monotonic(), "done"
        try:
            run(name, effort, f"{parser.prog} {name}{options}", given.out, docs=given.docs)
        except ModuleNotFoundError as error:
            end = f"needs {error.name}; pip install '.[experiments]'"
        except FileNotFoundError as error:
            end = str(error)
        except Exception as error:  # noqa: BLE001  # it is told, and the others still run
            traceback.print_exc()
            end = f"failed with {type(error).__name__}; see above"
        ends.append((name, time.monotonic() - began_s, end))
    print()
    for name, took_s, end in ends:
        print(f"{name:14}{took_s:5.0f} s  {end}")
    sys.exit(any(end != "done" for _, _, end in ends))
