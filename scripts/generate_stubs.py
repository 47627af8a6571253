# ruff: noqa: INP001, T201  # a command, not a package
"""Compile proto/ into the committed Python stubs.

    python scripts/generate_stubs.py            write the stubs
    python scripts/generate_stubs.py --check    fail and list the stubs that are out of date

Use the generator versions that the dev extra pins in pyproject.toml, because other versions produce different output.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from importlib.metadata import version
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PROTO = ROOT / "proto"
# The stubs are imported as trilith.serving.predict_pb2; trilith/serving is a link to serving/.
PACKAGE = "trilith"
STUB_SUFFIXES = ("_pb2.py", "_pb2.pyi", "_pb2_grpc.py", "_pb2_grpc.pyi")
GENERATORS = ("grpcio-tools", "mypy-protobuf")

# The generated code refuses to be imported under an older grpcio than this line states.
GRPC_FLOOR = re.compile(r"^GRPC_GENERATED_VERSION = '([\d.]+)'$", re.MULTILINE)
# Each method has a type variable with two constraints, and mypy would check all their combinations.
CONSTRAINTS = re.compile(rb"(?<=Type',\n)    grpc\..*?(?=    default=)", re.DOTALL)


def compile_stubs(out: Path) -> dict[str, bytes]:
    """Compile every .proto below proto/ into `out`; the generated files by path below `out`."""
    sources = sorted(f"{PACKAGE}/{path.relative_to(PROTO)}" for path in PROTO.rglob("*.proto"))
    flags = [f"--{plugin}_out={out}" for plugin in ("python", "grpc_python")]
    flags += [f"--{plugin}_out=quiet:{out}" for plugin in ("mypy", "mypy_grpc")]
    command = [sys.executable, "-m", "grpc_tools.protoc", f"--proto_path={PACKAGE}={PROTO}"]
    # protoc finds the mypy plugins on PATH; they lie beside the interpreter that runs this.
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"
    subprocess.run(  # noqa: S603  # our own arguments
        [*command, *flags, *sources],
        check=True,
        timeout=120,
        env={**os.environ, "PATH": path},
    )
    # events.proto keeps its released path, but its stubs belong to trilith/ingest/.
    return {
        str(path.relative_to(out)).replace("worker/events", "ingest/events"): re.sub(
            rb"trilith\.worker(?=( import |\.)events_pb2)",
            b"trilith.ingest",
            CONSTRAINTS.sub(b"", path.read_bytes()),
        )
        for path in out.rglob("*_pb2*.py*")
    }


def differences(generated: dict[str, bytes]) -> list[str]:
    """One line for every committed stub that differs, is absent, or has lost its source."""
    found = []
    for name, content in sorted(generated.items()):
        path = ROOT / name
        if not path.exists():
            found.append(f"{name}: absent")
        elif path.read_bytes() != content:
            found.append(f"{name}: differs from what {PROTO.name}/ compiles to")
    for folder in {Path(name).parent for name in generated}:
        for path in sorted((ROOT / folder).iterdir()):
            name = str(path.relative_to(ROOT))
            if name.endswith(STUB_SUFFIXES) and name not in generated:
                found.append(f"{name}: has no source in {PROTO.name}/ any more")
    return found


def wrong_pins(generated: dict[str, bytes]) -> list[str]:
    """One line for every pin in pyproject.toml that the generated code cannot live with."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    found = []
    dev = project["optional-dependencies"]["dev"]
    for name in GENERATORS:
        wanted = f"{name}=={version(name)}"
        if wanted not in dev:
            found.append(
                f'pyproject.toml: the dev extra must pin "{wanted}", which wrote the stubs'
            )
    text = b"\n".join(generated.values()).decode()
    floor = max(GRPC_FLOOR.findall(text), key=_numbers)
    stated = re.search(r"grpcio\s*>=\s*([\d.]+)", "\n".join(project["dependencies"]))
    if stated is None or _numbers(stated[1]) < _numbers(floor):
        found.append(f'pyproject.toml: the stubs need "grpcio>={floor}" at run time')
    return found


def _numbers(dotted: str) -> tuple[int, ...]:
    return tuple(int(part) for part in dotted.split("."))


def main() -> int:
    """Write or check the stubs; 1 where a check fails."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument(
        "--check",
        action="store_true",
        help="check that the stubs are up to date instead of writing them",
    )
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        generated = compile_stubs(Path(folder))
    if not arguments.check:
        for name, content in sorted(generated.items()):
            (ROOT / name).write_bytes(content)
            print(f"wrote {name}")
        return 0
    problems = [*differences(generated), *wrong_pins(generated)]
    for problem in problems:
        print(problem, file=sys.stderr)
    if problems:
        print("run `make stubs` and commit what it writes", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
