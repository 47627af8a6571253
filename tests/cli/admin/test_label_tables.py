"""The tables of labels and slices in `ps-admin status` and `trilith models list`."""

from types import SimpleNamespace

from rich.console import Console, Group

from trilith.cli.admin.label_tables import comparison_tables, slice_tables
from trilith.worker.metrics.label_metrics import LabelMetrics, PeriodMetrics, SliceMetrics


def label_of(name: str, **metrics) -> LabelMetrics:
    period = PeriodMetrics(examples=1_000, calibration=1.25, **metrics)
    return LabelMetrics(name, recent=period, slices=[SliceMetrics("country", "a\nb", period)])


def lines_of(parts) -> list[str]:
    console = Console(width=120)
    with console.capture() as captured:
        console.print(Group(*parts))
    return [" ".join(line.split()) for line in captured.get().splitlines()]


def test_a_slice_has_all_labels_in_one_row():
    lines = lines_of(slice_tables([label_of("click", auc=0.7), label_of("seconds", rmse=26.5)]))
    assert lines[0] == "AUC or RMSE and calibration by country, the whole run"
    assert r"a\nb 1,000 0.700 1.25 26.5 1.25" in lines


def test_models_are_compared_by_the_names_of_their_labels():
    live = [label_of("click", auc=0.7), label_of("seconds", rmse=26.5)]
    challenger = [label_of("seconds", rmse=20.5), label_of("click", auc=0.8)]
    models = [
        SimpleNamespace(name="live", labels=live),
        SimpleNamespace(name="new", labels=challenger),
    ]

    lines = lines_of(comparison_tables(models))
    assert [line for line in lines if line.startswith(("AUC", "RMSE", r"a\nb"))] == [
        "AUC and calibration by country, the whole run",
        r"a\nb 1,000 0.700 1.25 0.800 1.25",
        "RMSE and calibration by country, the whole run",
        r"a\nb 1,000 26.5 1.25 20.5 1.25",
    ]
