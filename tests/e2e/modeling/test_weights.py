"""Jobs apply the sample weights that their job files configure."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from trilith.cli.app import app

if TYPE_CHECKING:
    from pathlib import Path


def metrics(folder: Path, name: str, rows: list[str], weight: dict[str, str] | None) -> Any:
    """What `trilith train` says of a job over these rows, all of which are predicted before any is learned."""
    lines = ["user,importance,click", *rows, ""]
    (folder / f"{name}.csv").write_text("\n".join(lines), encoding="utf-8")
    job = {
        "job": name,
        "source": {"format": "csv", "path": f"{name}.csv"},
        "label": {"column": "click"},
        "features": [{"name": "user", "kind": "categorical"}],
        "model": {"kind": "logistic"},
        "train": {"batch_size": 1000, "grain": "batch"},
        "admin": None,
        **({} if weight is None else {"weight": weight}),
    }
    file, out = folder / f"{name}.yaml", folder / f"{name}.json"
    file.write_text(json.dumps(job), encoding="utf-8")
    result = CliRunner().invoke(app, ["train", str(file), "--json", str(out)])
    assert result.exit_code == 0, result.output
    return json.loads(out.read_text(encoding="utf-8"))


@pytest.mark.system
def test_weight_is_equivalent_to_repeating_the_record(tmp_path: Path) -> None:
    rows = [(f"u{at % 7}", 3 if at % 3 == 0 else at % 2, int(at % 3 == 0)) for at in range(100)]
    once = [f"{user},{weight},{click}" for user, weight, click in rows]
    often = [f"{user},1,{click}" for user, weight, click in rows for _ in range(weight)]
    by_weight = {"column": "importance"}
    weighted = metrics(tmp_path, "weighted", [*once, "u1,,1", "u1,-2,1"], by_weight)
    repeated = metrics(tmp_path, "repeated", often, None)
    assert weighted["click_rate"] == pytest.approx(102 / 135)
    for name in ("click_rate", "log_loss", "normalized_entropy", "calibration"):
        assert weighted[name] == pytest.approx(repeated[name]), name
    assert weighted["quarantined_by_reason"] == {
        "weight 'importance' is missing": 1,
        "weight 'importance' is not a finite, non-negative number": 1,
    }
