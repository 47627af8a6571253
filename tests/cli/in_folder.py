"""The trilith command for tests/e2e/processes.py, with its working directory as the first argument."""

import os
import sys

from trilith import cli


def main() -> None:
    os.chdir(sys.argv.pop(1))
    cli.main()
