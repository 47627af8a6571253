# ruff: noqa: INP001, T201  # a command, not a package
"""Run the same jobs with the working tree and with another commit, and compare the results bit for bit.

    python scripts/compare_digests.py --against REV [--checkout FOLDER] [--json F] [--only NAME ...]

The script compares digests, progressive metrics and the stream positions of the last checkpoint. The jobs (digest_cases.py)
are the other commit's examples whose data is available, additional synthetic jobs, recorded closed loops (digest_loops.py),
and jobs that are stopped or changed by ps-admin in mid-stream. An interrupted job must also match an uninterrupted job
of the same tree.

Training is paused at an arbitrary batch before a change, because the position must not matter. A rollback returns to
the end of an earlier run, which is the same position in both trees.

The exit code is 1 if results differ or a job fails. All jobs take over ten minutes on two cores. Compiling the other
commit's kernels takes a few more minutes, and --checkout keeps them for the next run.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from rich.console import Console
from rich.table import Table

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from digest_cases import COMPARED, Case, End, cases

from benchmarks.other_tree import ChildError, Tree, TreeError, this_tree, tree_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

_LOG_WIDTH = 160


@dataclass
class Outcome:
    """One row of the table. differs: the names of what does. error: why there is nothing to compare."""

    job: str
    before: End = field(default_factory=dict)
    after: End = field(default_factory=dict)
    differs: list[str] = field(default_factory=list)
    skipped: str = ""
    error: str = ""

    @property
    def good(self) -> bool:
        """Whether nothing speaks against the tree."""
        return not self.differs and not self.error

    @property
    def verdict(self) -> str:
        """The last column."""
        if self.skipped:
            return f"skipped: {self.skipped}"
        if self.error:
            return f"failed: {self.error.splitlines()[0]}"
        return f"not equal: {', '.join(self.differs)}" if self.differs else "equal"


def select_cases(found: Iterable[Case], only: Sequence[str]) -> list[Case]:
    """Those named (all, if none is), and those that they must end as. Raises SystemExit."""
    by_name = {case.name: case for case in found}
    unknown = [name for name in only if name not in by_name]
    if unknown:
        sys.exit(f"unknown job {', '.join(unknown)}; choose from {', '.join(by_name)}")
    wanted = set(only or by_name)
    wanted |= {case.as_in for name, case in by_name.items() if name in wanted and case.as_in}
    return [case for name, case in by_name.items() if name in wanted]


def compare(case: Case, trees: Sequence[Tree], done: Mapping[str, Outcome]) -> Outcome:
    """Run a case with the tree before and the tree after. done: the cases before it, by name."""
    outcome = Outcome(case.name, skipped=case.skipped)
    if case.skipped:
        return outcome
    ends: list[End] = []
    for tree in trees:
        with tempfile.TemporaryDirectory(prefix="trilith-compare-") as folder:
            try:
                ends.append(case.end(tree, Path(folder)))
            except ChildError as error:
                outcome.error = str(error)
                return outcome
    outcome.before, outcome.after = ends
    outcome.differs = differences(*ends)
    if case.as_in is not None:
        alone = done[case.as_in]
        if alone.error:
            outcome.error = f"the reference job {case.as_in} failed"
            return outcome
        for tree, end, other in zip(trees, ends, (alone.before, alone.after), strict=True):
            shared = {name: end[name] for name in COMPARED if name in end}
            outcome.differs += [
                f"{name} of {tree.name} from {case.as_in}" for name in differences(shared, other)
            ]
    return outcome


def differences(first: End, other: End) -> list[str]:
    """Return the names of the values that differ. `other` may have more metrics than `first`."""
    return [
        name for name in {**first, **other} if not _is_preserved(first.get(name), other.get(name))
    ]


def _is_preserved(before: object, after: object) -> bool:
    if isinstance(before, list) and isinstance(after, list) and len(before) == len(after):
        # Only the entries of a list, such as windows, may gain members. A new group or reason is a change.
        return all(
            old.items() <= new.items() if isinstance(old, dict) else old == new
            for old, new in zip(before, after, strict=True)
        )
    return before == after


def table_of(outcomes: Iterable[Outcome], trees: Sequence[Tree]) -> Table:
    """A row for each job."""
    table = Table("job", *(f"digest of {tree.name}" for tree in trees), "equal or not")
    for outcome in outcomes:
        digests = (end.get("digest", "") for end in (outcome.before, outcome.after))
        table.add_row(outcome.job, *digests, outcome.verdict)
    return table


def parse_options() -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument(
        "--against", required=True, metavar="REV", help="the commit to compare with"
    )
    parser.add_argument(
        "--checkout",
        type=Path,
        metavar="FOLDER",
        help="directory that keeps the other commit's files and compiled kernels between runs",
    )
    parser.add_argument(
        "--json", type=Path, metavar="F", help="write all compared values to this JSON file"
    )
    parser.add_argument("--only", nargs="+", default=[], metavar="NAME", help="run only these jobs")
    return parser.parse_args()


def main() -> int:
    """Compare; 1 where something differs or fails."""
    options = parse_options()
    os.environ.setdefault("TRILITH_BFLOAT16", "slow")  # older commits train only in float32
    outcomes: dict[str, Outcome] = {}
    try:
        with tree_of(options.against, options.checkout) as before:
            trees = (before, this_tree())
            for case in select_cases(cases(before), options.only):
                outcome = outcomes[case.name] = compare(case, trees, outcomes)
                print(f"{case.name}: {outcome.verdict}", flush=True)
                if outcome.error:
                    print(outcome.error, file=sys.stderr)
    except (TreeError, ChildError) as error:
        sys.exit(str(error))
    width = None if sys.stdout.isatty() else _LOG_WIDTH
    Console(width=width).print(table_of(outcomes.values(), trees))
    if options.json is not None:
        options.json.parent.mkdir(parents=True, exist_ok=True)
        rows = [asdict(outcome) | {"verdict": outcome.verdict} for outcome in outcomes.values()]
        options.json.write_text(json.dumps(rows, indent=2) + "\n")
    return int(not all(outcome.good for outcome in outcomes.values()))


if __name__ == "__main__":
    sys.exit(main())
