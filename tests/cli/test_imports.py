"""Commands and Model import only the parts of Trilith that their job uses (docs/design/library.md#start-up)."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

JOB = Path(__file__).parents[2] / "examples" / "custom-csv.yaml"
PROGRAM = """
import sys
from trilith.cli.app import main
try:
    main()
finally:
    open("modules", "w").write("\\n".join(sys.modules))
"""
OF_OTHER_JOBS = (
    *("ray", "torch", "lmdb", "confluent_kafka", "pyarrow.parquet"),
    *("trilith.serving.server.server", "trilith.ingest.joiner.joiner"),
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "used", "unused"),
    [
        (["train", str(JOB), "--quiet"], "trilith.worker.loop", OF_OTHER_JOBS),
        (["--help"], "typer", ("numba", "pyarrow", "grpc")),
    ],
)
def test_command_does_not_import_unused_modules(tmp_path, arguments, used, unused):
    command = [sys.executable, "-c", PROGRAM, *arguments]
    subprocess.run(command, cwd=tmp_path, check=True, capture_output=True, timeout=240)
    modules = set((tmp_path / "modules").read_text().splitlines())
    assert used in modules
    assert not modules.intersection(unused)


def test_fitting_a_model_imports_neither_the_cluster_nor_grpc():
    program = (
        "import sys, trilith\n"
        "clicks = {'item': ['lamp', 'chair'] * 500, 'click': [1, 0] * 500}\n"
        "trilith.Model(label='click').fit(clicks)\n"
        "assert not trilith.job.schema.job_file.job_schema.cache_info().misses, 'it is slow'\n"
        "print(*sys.modules)"
    )
    output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=240)
    modules = set(output.split())
    assert "trilith.engine.engine" in modules
    assert not modules & {"trilith.cluster", "grpc"}
