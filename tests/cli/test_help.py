"""What --help shows: examples everywhere, with options that there are; and completion in the shell."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import typer
from typer.testing import CliRunner

from trilith.cli.admin.app import app as ps_admin
from trilith.cli.app import app as trilith

if TYPE_CHECKING:
    from collections.abc import Iterator

PROGRAMS: dict[str, Any] = {
    "trilith": typer.main.get_command(trilith),
    "ps-admin": typer.main.get_command(ps_admin),
}


def commands(name: str, command: Any) -> Iterator[tuple[str, Any]]:
    """A command by what is typed, and those within it."""
    yield name, command
    for word, inner in getattr(command, "commands", {}).items():
        yield from commands(f"{name} {word}", inner)


COMMANDS = dict(command for program in PROGRAMS.items() for command in commands(*program))


def example_commands(text: str) -> Iterator[list[str]]:
    """The calls of our programs in examples. What stands behind three spaces explains one."""
    for line in text.splitlines():
        words = shlex.shlex(line.strip().partition("   ")[0], posix=True, punctuation_chars=True)
        words.whitespace_split = True
        call: list[str] = []
        for word in (*words, "|"):
            if set(word) <= set("|&;<>"):
                if call and call[0] in PROGRAMS:
                    yield call
                call = []
            elif call or "=" not in word:
                call.append(word)


@pytest.mark.parametrize("name", COMMANDS)
def test_every_help_page_has_valid_example_commands(name: str) -> None:
    _, _, examples = COMMANDS[name].help.partition("Examples:")
    found = [*example_commands(examples)]
    assert any(words[0] == name.split(maxsplit=1)[0] for words in found), (
        "add examples to the docstring"
    )
    for words in found:
        command = PROGRAMS[words[0]]
        rest = words[1:]
        while rest and rest[0] in getattr(command, "commands", {}):
            command = command.commands[rest.pop(0)]
        known = {
            option
            for parameter in command.params
            for option in (*parameter.opts, *parameter.secondary_opts)
        }
        assert {word for word in rest if re.match(r"--?[a-z]", word)} <= known
        assert getattr(command, "commands", None) is None or not rest


@pytest.mark.parametrize("name", COMMANDS)
def test_help_paragraphs_ignore_source_line_breaks(name: str) -> None:
    for paragraph in COMMANDS[name].help.split("\n\n"):
        assert "\n" not in paragraph or "Examples:" in paragraph


@pytest.mark.system
@pytest.mark.parametrize(
    ("typed", "completed"),
    [
        ("trilith job v", ["validate"]),
        ("ps-admin snap", ["snapshot"]),
        ("trilith train --dig", ["--digest"]),
    ],
)
def test_a_shell_completes_commands_and_options(typed: str, completed: list[str]) -> None:
    program, *words = typed.split()
    found = subprocess.run(
        [Path(sys.executable).with_name(program)],
        env={
            **os.environ,
            f"_{program.replace('-', '_').upper()}_COMPLETE": "complete_bash",
            "COMP_WORDS": typed,
            "COMP_CWORD": str(len(words)),
        },
        capture_output=True,
        text=True,
        check=True,
    )
    assert found.stdout.split() == completed


@pytest.mark.parametrize("name", COMMANDS)
def test_help_shows_no_value_for_flags(name: str) -> None:
    program, *words = name.split()
    result = CliRunner().invoke(trilith if program == "trilith" else ps_admin, [*words, "--help"])
    assert result.exit_code == 0
    assert "<bool>" not in result.output
