"""Load the instrumented modules of tests/changed/probes.py. Python runs this file in every process of a recording."""

import builtins
import json
import marshal
import mmap
import os
import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path


def install(folder, hits_path):
    """Mark each function that runs and each data file that is opened in the shared file `hits_path`."""
    data_files = json.loads(Path(folder, "data_files.json").read_text())
    with Path(hits_path).open("r+b") as file:
        builtins.__hits__ = mmap.mmap(file.fileno(), 0)
    get_code = SourceFileLoader.get_code

    def get_instrumented_code(loader, name):
        instrumented = Path(folder + loader.path)
        if instrumented.exists():
            return marshal.loads(instrumented.read_bytes())  # noqa: S302
        return get_code(loader, name)

    def record_open(event, arguments):
        if event == "open" and isinstance(arguments[0], str):
            number = data_files.get(os.path.abspath(arguments[0]))  # noqa: PTH100
            if number is not None:
                builtins.__hits__[number] = 1

    SourceFileLoader.get_code = get_instrumented_code
    sys.addaudithook(record_open)


if "TRILITH_PROBES" in os.environ:
    install(os.environ["TRILITH_PROBES"], os.environ["TRILITH_PROBE_HITS"])
