"""The option `--json [FILE]`, which writes a command's results to a file or to standard output."""

import json
import sys
from contextlib import redirect_stdout
from contextvars import ContextVar
from itertools import zip_longest
from pathlib import Path
from typing import Any, TextIO

from trilith.cli.terminal.console_app import ConsoleCommand

# typer has no options with an optional value, so a bare --json gets this placeholder as its file.
_STDOUT_PLACEHOLDER = "<stdout>"
# The real standard output, while the command's other output is redirected.
_json_stream: ContextVar[TextIO] = ContextVar("json_stream")


class JsonResultsCommand(ConsoleCommand):
    """A command whose parameter `json_file` can be given as a bare --json.

    Standard output then has only the JSON, and everything else goes to standard error.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        completed = []
        for word, next_word in zip_longest(args, args[1:]):
            completed.append(word)
            if word == "--json" and not _is_output_file(next_word, args):
                completed.append(_STDOUT_PLACEHOLDER)
        return super().parse_args(ctx, completed)

    def invoke(self, ctx: Any) -> Any:
        if str(ctx.params["json_file"]) != _STDOUT_PLACEHOLDER:
            return super().invoke(ctx)

        _json_stream.set(sys.stdout)
        with redirect_stdout(sys.stderr):
            return super().invoke(ctx)


def write_json_results(json_file: Path, text: str) -> None:
    """Write JSON text to the destination of --json. Raises RunError."""
    from trilith.cli.output_files import write_output

    if str(json_file) == _STDOUT_PLACEHOLDER:
        print(text, file=_json_stream.get(), flush=True)
    else:
        write_output(json_file, text + "\n")


def _is_output_file(word: str | None, args: list[str]) -> bool:
    """Return whether the word after --json is its value, and not an option or a job file argument."""
    if word is None or _is_option(word):
        return False

    # In `job.yaml --json job.yaml`, the user means the value. The command then rejects it as an input.
    is_repeated = args.count(word) > 1
    return is_repeated or not _is_job_file(Path(word))


def _is_job_file(path: Path) -> bool:
    """Return whether a path holds a job, which the results must not overwrite."""
    if path.suffix not in (".yaml", ".yml"):
        return False
    try:
        content = path.read_bytes().strip()
    except OSError:
        return False

    # Earlier results are always JSON. A job may be JSON too, and then has a section for its model or its source.
    try:
        document = json.loads(content)
    except ValueError:
        return bool(content)
    if not isinstance(document, dict):
        return False
    return any(
        isinstance(document.get(key), dict) for key in ("source", "model", "bandit", "tables")
    )


def _is_option(word: str) -> bool:
    return word.startswith("--") or word in ("-q", "-h")
