"""Check that the links, files, commands, options and job file keys in the documentation exist.

This module only parses commands. tests/cli/test_documented.py runs the examples.
"""

from __future__ import annotations

import ast
import importlib
import re
import shlex
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import typer
import yaml

from trilith.cli.admin.app import app as ps_admin
from trilith.cli.app import app as trilith
from trilith.job import job_schema

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

ROOT = Path(__file__).resolve().parents[1]
PAGES = sorted(
    page.relative_to(ROOT)
    for pattern in ("*.md", "docs/**/*.md", "examples/*.md")
    for page in ROOT.glob(pattern)
)
_FOLDERS = "trilith|ps|worker|serving|cluster|proto|tests|scripts|benchmarks|experiments|examples"
_PATH = re.compile(rf"`((?:{_FOLDERS}|docs|\.ci)/[\w/.@*-]*)`")
# A partition of the stream "examples", and the Go packages of generated clients.
_NOT_A_PATH = re.compile(r"examples/\d+|trilith/\w+/v1")
_CITATION = re.compile(r"(?<![\w/-])(?:\.\./)*(docs/[\w/-]+\.md)(?:#([\w-]+))?")
FENCE = re.compile(r"^( *)```(\w*)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"\]\((?!https?:)([^)\s#]*)#?([^)\s]*)\)")
_HEADING = re.compile(r"^#+ (.*)$", re.MULTILINE)
_DECIMAL = re.compile(r"\d+\.\d+")
_PROGRAMS = {
    "trilith": typer.main.get_command(trilith),
    "ps-admin": typer.main.get_command(ps_admin),
}


def text_of(page: Path) -> str:
    return (ROOT / page).read_text(encoding="utf-8")


def assert_same_output(printed: str, shown: str) -> None:
    """Compare a program's output with the documented one. A decimal's last digit may differ on another CPU."""
    ours, theirs = (re.split(r"\s*(-?\d+\.\d+)\s*", text.strip()) for text in (printed, shown))
    assert ours[::2] == theirs[::2], printed
    for first, other in zip(ours[1::2], theirs[1::2], strict=True):
        digits = max(len(number.partition(".")[2]) for number in (first, other))
        assert float(first) == pytest.approx(float(other), abs=1.5 * 10**-digits), printed


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub derives from the headings of a page."""
    headings = _HEADING.findall(FENCE.sub("", text_of(page)))
    plain = [re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).lower() for heading in headings]
    return {re.sub(r"[^\w\- ]", "", heading).replace(" ", "-") for heading in plain}


def commands(page: Path) -> Iterator[list[str]]:
    """Yield the words of each `trilith` or `ps-admin` command in the code blocks of a page."""
    for indent, language, block in FENCE.findall(text_of(page)):
        if language == "python":
            continue
        shown = re.search(r"^ *\$ ", block, re.MULTILINE) is not None
        for line in block.replace("\\\n", " ").splitlines():
            typed = line.removeprefix(indent)
            if shown and not typed.startswith("$ "):
                continue  # output
            if not any(program in typed for program in _PROGRAMS):
                continue
            words = shlex.split(typed.removeprefix("$ "), comments=True)
            begin = next((at for at, word in enumerate(words) if word in _PROGRAMS), None)
            if begin is not None:
                yield list(takewhile(lambda word: word not in ("|", "&", ";"), words[begin:]))


@pytest.mark.parametrize("page", PAGES, ids=str)
def test_every_link_resolves(page: Path) -> None:
    for path, anchor in _LINK.findall(FENCE.sub("", text_of(page))):
        target = (ROOT / page).parent / path if path else ROOT / page
        assert target.exists(), path
        assert not anchor or anchor in anchors(target), f"{path}#{anchor}"


@pytest.mark.parametrize("page", PAGES, ids=str)
def test_every_documented_command_and_option_exists(page: Path) -> None:
    for name, *words in commands(page):
        command, path = _PROGRAMS[name], [name]
        while words and (inner := getattr(command, "commands", {}).get(words[0])) is not None:
            command, path = inner, [*path, words.pop(0)]
        assert not hasattr(command, "commands") or words in ([], ["--version"]), " ".join(
            [*path, *words]
        )
        context = command.context_class(command, info_name=" ".join(path))
        command.make_parser(context).parse_args([word for word in words if word != "…"])


@pytest.mark.parametrize("page", PAGES, ids=str)
def test_every_name_imported_in_examples_exists(page: Path) -> None:
    for _, language, block in FENCE.findall(text_of(page)):
        for node in ast.walk(ast.parse(block)) if language == "python" else ():
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("trilith"):
                if node.module in ("trilith.sklearn", "trilith.river"):
                    continue  # tests/api/with_pandas/test_tutorial.py runs these programs
                module = importlib.import_module(str(node.module))
                assert [alias.name for alias in node.names if not hasattr(module, alias.name)] == []


EXAMPLES = sorted(
    path.relative_to(ROOT) for end in ("py", "ipynb") for path in ROOT.glob(f"examples/*.{end}")
)


@pytest.mark.parametrize("page", [*PAGES, *EXAMPLES], ids=str)
def test_the_manual_and_the_examples_import_no_internal_module(page: Path) -> None:
    modules = re.findall(r"\b(?:from|import) trilith\.([\w.]+)", text_of(page))
    assert set(modules) <= {"river", "sklearn", "torch"}


def unknown_keys(value: Any, schema: Mapping[str, Any], definitions: Mapping[str, Any]) -> set[str]:
    """Keys of a part of a job file that the schema does not know there."""

    def options(schema: Mapping[str, Any]) -> list[Mapping[str, Any]]:
        if "$ref" in schema:
            return options(definitions[schema["$ref"].rpartition("/")[2]])
        several: Sequence[Mapping[str, Any]] = schema.get("anyOf") or schema.get("oneOf") or ()
        return [found for branch in several for found in options(branch)] or [schema]

    found = options(schema)
    if isinstance(value, list):
        items = [option["items"] for option in found if "items" in option]
        return {key for item in value for key in unknown_keys(item, {"anyOf": items}, definitions)}
    if not isinstance(value, dict) or not found:
        return set()
    lost = set()
    for key, inner in value.items():
        known = [
            option["properties"][key] for option in found if key in option.get("properties", {})
        ]
        known += [
            option["additionalProperties"] for option in found if option.get("additionalProperties")
        ]
        if True in known:  # it takes any keys
            continue
        lost |= unknown_keys(inner, {"anyOf": known}, definitions) if known else {str(key)}
    return lost


@pytest.mark.parametrize("page", PAGES, ids=str)
def test_every_documented_job_file_key_exists(page: Path) -> None:
    schema = job_schema()
    for _, language, block in FENCE.findall(text_of(page)):
        part = yaml.safe_load(block) if language == "yaml" else None
        if isinstance(part, dict) and set(part) & set(schema["properties"]):
            assert unknown_keys(part, schema, schema["$defs"]) == set()


@pytest.mark.parametrize("page", PAGES, ids=str)
def test_every_repository_path_exists(page: Path) -> None:
    missing = [
        path
        for path in _PATH.findall(FENCE.sub("", text_of(page)))
        if not _NOT_A_PATH.fullmatch(path)
        and not any(ROOT.glob(path))
        and not (path.endswith(".proto") and (ROOT / "proto" / path).exists())
    ]
    assert missing == []


def source_files() -> Iterator[Path]:
    """Yield the text files of the repository that are neither pages nor data of earlier releases."""
    yield from (Path(name) for name in ("Makefile", "pyproject.toml", ".ci/run"))
    suffixes = {".py", ".proto", ".yaml", ".env", ".sh", ".service", ".ipynb", ".js", ".html"}
    for folder in _FOLDERS.split("|"):
        for file in (ROOT / folder).rglob("*"):
            path = file.relative_to(ROOT)
            is_text = file.suffix in suffixes or file.name == "Containerfile"
            if (
                is_text
                and "node_modules" not in path.parts
                and not path.is_relative_to("tests/released")
            ):
                yield path


def test_every_page_and_anchor_that_the_source_cites_exists() -> None:
    cited = {found: file for file in source_files() for found in _CITATION.findall(text_of(file))}
    assert any(page.startswith("docs/design/") and anchor for page, anchor in cited)
    broken = [
        f"{file}: {page}#{anchor}"
        for (page, anchor), file in cited.items()
        if Path(page).name not in ("api.md", "page.md")  # the site's own page, and a placeholder
        and (Path(page) not in PAGES or (anchor and anchor not in anchors(Path(page))))
    ]
    assert broken == []


def test_the_index_lists_every_page_of_the_manual() -> None:
    listed = {Path("docs", path) for path, _ in _LINK.findall(text_of(Path("docs/index.md")))}
    manual = {page for page in PAGES if page.match("docs/*/*.md")}
    # The design notes have their own index.
    assert {page for page in manual - listed if page.parent.name != "design"} == set()


NOTES = [page for page in PAGES if page.match("docs/design/*.md") and page.name != "README.md"]


def test_the_index_lists_every_design_note() -> None:
    listed = {path for path, _ in _LINK.findall(text_of(Path("docs/design/README.md")))}
    assert NOTES
    assert {note.name for note in NOTES} - listed == set()


def test_the_readme_has_few_topics() -> None:
    """Limit the topics and not the words, so that shorter sentences cannot make room for another topic."""
    assert len(anchors(Path("README.md"))) <= 12


def test_the_readme_has_few_results_and_each_has_a_command_and_recorded_figures() -> None:
    section = text_of(Path("README.md")).partition("\n## Results\n")[2].partition("\n## ")[0]
    _, *rows = (line.split("|")[2:4] for line in section.splitlines() if line.startswith("| "))
    assert 0 < len(rows) <= 7
    for result, cell in rows:
        command = cell.strip("` ").partition(" --")[0]
        page = "evidence" if command.startswith("experiments") else "benchmarks"
        sections = re.split(r"\n#+ ", text_of(Path(f"docs/reference/{page}.md")))
        recorded = "".join(text for text in sections if f"python -m {command}" in text)
        assert recorded, command
        assert set(_DECIMAL.findall(result)) <= set(_DECIMAL.findall(recorded)), command


def test_every_identifier_in_the_contributing_guide_exists() -> None:
    source = "\n".join(map(text_of, source_files()))
    names = re.findall(r"`@?(\w+)(?:\(\))?`", FENCE.sub("", text_of(Path("CONTRIBUTING.md"))))
    assert names
    assert {name for name in names if not re.search(rf"{name}\b", source)} == set()
