"""`trilith stop` reads the progress that a job of an earlier release sends from its cluster."""

import base64
import pickle
from dataclasses import replace

import pytest

from trilith.worker.metrics.progress import HistoryProgress, RunProgress
from trilith.worker.metrics.worker_skew import WorkerSkew

# PROGRESS, as release 0431b5b pickled it.
RELEASED = base64.b64decode(
    "gASVEAEAAAAAAACMGHRyaWxpdGguY2x1c3Rlci5wcm9ncmVzc4wLUnVuUHJvZ3Jlc3OTKYFdKEc/+AAAAAAAAE2EA05L"
    "AEc/6AAAAAAAAE5OTk5OSwBLAEsASwhOTksASwJLAEsASwN9TksHSwB9TowHc3RvcHBlZIhLAIwjdHJpbGl0aC5jbHVz"
    "dGVyLmNvb3JkaW5hdG9yLmhpc3RvcnmMD0hpc3RvcnlQcm9ncmVzc5MpgV0oRz/gAAAAAAAATmViKYwAjBt0cmlsaXRo"
    "LmNsdXN0ZXIud29ya2VyX3NrZXeMCldvcmtlclNrZXeTRz/wAAAAAAAARwAAAAAAAAAASwCHgU5OiEsEfU59fYwEbWFk"
    "ZUsCc2ViLg=="
)
PROGRESS = RunProgress(
    elapsed_s=1.5,
    examples=900,
    auc=0.75,
    epoch=8,
    late=2,
    passed_over=3,
    saved_epoch=7,
    state="stopped",
    history=HistoryProgress(0.5, None),
    skew=WorkerSkew(1.0),
    catalog_updates=4,
    passes={"made": 2},
)


@pytest.mark.filterwarnings("ignore:.* has moved to")
def test_a_released_pickle_of_progress_loads():
    assert pickle.loads(RELEASED) == PROGRESS  # noqa: S301


def test_progress_survives_pickling():
    progress = replace(PROGRESS, retimed=5)
    assert pickle.loads(pickle.dumps(progress)) == progress  # noqa: S301
