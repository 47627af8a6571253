"""A YAML file as plain data with the line of every key, and errors that name file, line and key.

Scalars follow YAML 1.2: `off` and `no` are text, `1e-3` is a number, `12:30` is text. A key given
twice is an error. ${NAME} and ${NAME:-default} are replaced by environment variables before a scalar
is read as a number or a text.

A file is bounded in size, in depth, and in what its anchors and variables expand to. No message shows
what a variable held, or what a key holds that is named like a secret.

It stands beside job, which takes a second to load: a server reads its ports before that.
"""

from __future__ import annotations

import re
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NoReturn

import yaml

from trilith.base.errors import PsError
from trilith.base.local_path import local_path
from trilith.base.redaction import HIDDEN, is_almost_a_url, is_secret, redacted_value
from trilith.ingest.errors import JoinSpecError, SourceSpecError
from trilith.job.errors import JobFileError, Problem
from trilith.model.errors import ModelError
from trilith.serving.errors import ServingError
from trilith.worker.errors import MetricsError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

# Far above what a job of 10,000 features needs.
_LONGEST_FILE = 2 << 20
_DEEPEST = 32
# With every alias and variable written out: its characters, and so much for every value.
_LARGEST_EXPANSION = 32 << 20
_VALUE_SIZE = 64
_LONGEST_NUMBER = 40
# A variable with a shorter text is not looked for in the messages of others.
_LEAST_SECRET = 8

# The place of a value: keys and list positions from the root.
KeyPath = tuple[str | int, ...]

_VARIABLE = re.compile(r"\$\{([A-Za-z_][A-Za-z0-9_]*)(?::-([^}]*))?\}")
_INTEGER = re.compile(r"[-+]?[0-9](_?[0-9])*")
_REAL = re.compile(r"[-+]?(\.[0-9]+|[0-9](_?[0-9])*(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_CONSTANTS: dict[str, bool | None] = {
    "": None,
    "~": None,
    "null": None,
    "Null": None,
    "NULL": None,
    "true": True,
    "True": True,
    "TRUE": True,
    "false": False,
    "False": False,
    "FALSE": False,
}
# What PyYAML repeats of a file, which may be a token that begins with & or *.
_ANCHOR = re.compile(r"(alias|anchor|handle) (['\"]).*?\2")
_SPEC_ERRORS = (
    PsError,
    ModelError,
    ServingError,
    MetricsError,
    SourceSpecError,
    JoinSpecError,
)


@dataclass(frozen=True, slots=True)
class Document:
    """A mapping read from a file, and the line of each of its keys and items.

    file: the name to use in messages. folder: relative paths in the file start from it. written: by
    its text, what the file has in place of a value that came out of environment variables.
    """

    file: str
    folder: Path
    root: dict[str, Any] = field(repr=False)
    lines: Mapping[KeyPath, int] = field(repr=False)
    written: Mapping[str, str] = field(default_factory=dict, repr=False)

    def line(self, path: KeyPath) -> int | None:
        """The line of a key, or of the nearest key or item around it."""
        for end in range(len(path), -1, -1):
            if path[:end] in self.lines:
                return self.lines[path[:end]]
        return None

    def path(self, text: str) -> Path:
        """A path that the file names. Raises SpecError: see local_path()."""
        return local_path(text, self.folder)

    def at(self, path: KeyPath) -> Any:
        """The value at a place, or None."""
        found: Any = self.root
        for key in path:
            try:
                found = found[key]
            except (KeyError, IndexError, TypeError):
                return None
        return found

    def changed(self, path: KeyPath, value: Any) -> Document:
        """The document with another value at a place; mappings on the way there that are missing are made.

        A text in the path finds an item of a list by its name. Raises JobFileError where there is no such place.
        """
        root = dict(self.root)
        here: Any = root
        at: KeyPath = ()
        for end, key in enumerate(path, start=1):
            found = self._key_in(here, at, key)
            at = (*at, found)
            if end == len(path):
                here[found] = value
                break
            below = here.get(found) if isinstance(here, dict) else here[found]
            if below is not None and not isinstance(below, dict | list):
                raise JobFileError(
                    [
                        self.problem(
                            at, f"is a value, so it has no key {path[end]}; change the value itself"
                        )
                    ]
                )
            here[found] = list(below) if isinstance(below, list) else dict(below or {})
            here = here[found]
        return replace(self, root=root)

    def _key_in(self, here: Any, at: KeyPath, key: str | int) -> str | int:
        """The key, or the number of the item of that name or number."""
        if not isinstance(here, list):
            return key
        names = [item.get("name") if isinstance(item, dict) else item for item in here]
        if key in names:
            return names.index(key)
        if str(key).isdecimal() and int(key) < len(here):
            return int(key)
        known = ", ".join(str(name) for name in names if name is not None)
        raise JobFileError([self.problem(at, f"has no item {key}; allowed: {known}")])

    def dotted(self, path: KeyPath) -> str:
        """A path as people read it: features[user].ttl. A list item goes by its name if it has one."""
        text = ""
        for end, key in enumerate(path, start=1):
            if isinstance(key, str):
                key = redacted_value(key)
                text += f".{key}" if text else key
                continue
            item = self.at(path[:end])
            name = item.get("name") if isinstance(item, dict) else None
            text += f"[{name if isinstance(name, str) else key}]"
        return text

    def problem(self, path: KeyPath, message: str) -> Problem:
        """A problem at a place of this document."""
        for value, written in self.written.items():
            if len(value) >= _LEAST_SECRET:
                message = message.replace(value, written)
        return Problem(self.file, self.line(path), self.dotted(path), message)

    def shown(self, value: Any, key: str | int = "") -> Any:
        """A value of this document as a message may show it. key: the last of its path."""
        if value is None or isinstance(value, bool):
            return value
        if isinstance(key, str) and is_secret(key):
            return HIDDEN
        if isinstance(value, dict):
            return {
                redacted_value(str(name)): self.shown(each, name) for name, each in value.items()
            }
        if isinstance(value, list | tuple):
            return [self.shown(each) for each in value]
        if str(value) in self.written:
            return self.written[str(value)]
        return redacted_value(value) if isinstance(value, str) else value


class ErrorLocations:
    """Turns errors of the parts that a plan is built from into problems of the job file."""

    def __init__(self, document: Document) -> None:
        self._document = document

    @contextmanager
    def located_at(self, *path: str | int) -> Iterator[None]:
        """Raise an error about a specification as JobFileError for this place."""
        try:
            yield
        except _SPEC_ERRORS as error:
            raise JobFileError([self._document.problem(path, str(error))]) from error

    def refuse(self, path: KeyPath, message: str) -> NoReturn:
        """Raise JobFileError for a place; the message says what to change."""
        raise JobFileError([self._document.problem(path, message)])


def read_document(file: Path, environment: Mapping[str, str]) -> Document:
    """Read a file. Raises JobFileError if it cannot be read or is not a YAML mapping."""
    name = str(file)
    try:
        with file.open("rb") as opened:
            data = opened.read(_LONGEST_FILE + 1)
        if len(data) > _LONGEST_FILE:
            message = f"has more than {_LONGEST_FILE >> 20} MiB; a job file has some kilobytes"
            raise JobFileError([Problem(name, None, "", message)])
        text = data.decode("utf-8")
    except OSError as error:
        raise JobFileError(
            [Problem(name, None, "", f"cannot be read: {error.strerror}")]
        ) from error
    except UnicodeDecodeError as error:
        raise JobFileError([Problem(name, None, "", f"is not UTF-8 text: {error}")]) from error
    return parse_document(text, name, file.resolve().parent, environment)


def parse_document(text: str, file: str, folder: Path, environment: Mapping[str, str]) -> Document:
    """The document in a text. Raises JobFileError."""
    try:
        node = yaml.compose(text, Loader=_Loader)
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark is not None else None
        what = _ANCHOR.sub(r"\1", ", ".join(filter(None, (error.context, error.problem))))
        unseen = _unseen(text.splitlines()[: line or 0])
        raise JobFileError([Problem(file, line, "", f"is not YAML: {what}{unseen}")]) from error
    except yaml.YAMLError as error:
        raise JobFileError([Problem(file, None, "", f"is not YAML: {error}")]) from error
    if node is None:
        raise JobFileError([Problem(file, None, "", "is empty; a job begins with job: NAME")])
    if not isinstance(node, yaml.MappingNode):
        raise JobFileError([Problem(file, 1, "", "is not a mapping of keys to values")])
    reader = _Reader(file, environment)
    root: dict[str, Any] = reader.value(node, ())
    return Document(file, folder, root, reader.lines, reader.written)


def _unseen(lines: Sequence[str]) -> str:
    """A sign of the last two lines that looks like a blank and is none for YAML, in words; empty: there is none."""
    for number, line in reversed(list(enumerate(lines, start=1))[-2:]):
        if line.startswith("\t"):
            return f"; line {number} begins with a tab: indent with blanks"
        if "\u00a0" in line:
            return f"; line {number} has a non-breaking space: type a blank in its place"
    return ""


def variables_of(text: str) -> list[str]:
    """The environment variables that a text refers to, each once."""
    return list(dict.fromkeys(match[1] for match in _VARIABLE.finditer(text)))


def url_or_path(text: str, folder: Path) -> str:
    """A URL as it is; anything else as a path that starts from the folder. Raises SpecError: see local_path()."""
    if "://" in text or text.startswith("memory:") or is_almost_a_url(text):
        return text
    return str(local_path(text, folder))


class _Loader(yaml.SafeLoader):
    """Refuses a text that is nested too deep, before the interpreter's stack ends."""

    _depth = 0

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        self._depth += 1
        if self._depth > _DEEPEST:
            mark = self.peek_event().start_mark  # type: ignore[no-untyped-call]
            raise yaml.MarkedYAMLError(
                problem=f"it is nested more than {_DEEPEST} deep", problem_mark=mark
            )
        try:
            return super().compose_node(parent, index)
        finally:
            self._depth -= 1


class _Reader:
    """Reads one file, from YAML nodes to values."""

    def __init__(self, file: str, environment: Mapping[str, str]) -> None:
        self.lines: dict[KeyPath, int] = {}
        self.written: dict[str, str] = {}
        self._expansion = 0
        self._file = file
        self._environment = environment
        self._open: list[yaml.Node] = []

    def value(self, node: yaml.Node, path: KeyPath) -> Any:
        self.lines.setdefault(path, node.start_mark.line + 1)
        self._expand(node, path, _VALUE_SIZE)
        if isinstance(node, yaml.ScalarNode):
            return self._scalar(node, path)
        if any(node is outer for outer in self._open):
            self._refuse(node, path, "refers to itself")
        self._open.append(node)
        try:
            if isinstance(node, yaml.SequenceNode):
                return [self.value(item, (*path, i)) for i, item in enumerate(node.value)]
            if isinstance(node, yaml.MappingNode):
                return self._mapping(node, path)
        finally:
            self._open.pop()
        return self._refuse(node, path, f"has the YAML type {node.tag}, which job files do not use")

    def _mapping(self, node: yaml.MappingNode, path: KeyPath) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for key_node, value_node in node.value:
            key = key_node.value
            if not isinstance(key_node, yaml.ScalarNode) or not isinstance(key, str):
                self._refuse(key_node, path, "has a key that is not a plain name")
            self._check_text(key, key_node, path)
            here = (*path, key)
            if key in found:
                self._refuse(key_node, here, "is given twice; keep one of them")
            self.lines[here] = key_node.start_mark.line + 1
            found[key] = self.value(value_node, here)
        return found

    def _scalar(self, node: yaml.ScalarNode, path: KeyPath) -> str | int | float | bool | None:
        text: str = node.value
        if "${" in text:
            text = _VARIABLE.sub(lambda match: self._variable(match, node, path), text)
            if text != node.value:
                self.written[text] = _VARIABLE.sub(r"${\1}", node.value)
        self._check_text(text, node, path)
        self._expand(node, path, len(text))
        if node.style is not None:  # quoted, or a block of text
            return text
        if text in _CONSTANTS:
            return _CONSTANTS[text]
        is_integer = _INTEGER.fullmatch(text) is not None
        if not is_integer and _REAL.fullmatch(text) is None:
            return text
        if len(text) > _LONGEST_NUMBER:
            self._refuse(
                node,
                path,
                f"has a number of {len(text):,} characters; at most {_LONGEST_NUMBER} are read: put it "
                "in quotes if it is a text",
            )
        return int(text) if is_integer else float(text)

    def _check_text(self, text: str, node: yaml.Node, path: KeyPath) -> None:
        """Refuse what no program can write down: "\\ud83d", or bytes of a variable that are not UTF-8."""
        try:
            text.encode()
        except UnicodeEncodeError:
            self._refuse(node, path, "has half of a surrogate pair, or bytes that are not UTF-8")

    def _expand(self, node: yaml.Node, path: KeyPath, size: int) -> None:
        self._expansion += size
        if self._expansion > _LARGEST_EXPANSION:
            self._refuse(
                node,
                path,
                f"the file expands to more than {_LARGEST_EXPANSION >> 20} MiB here; write less with "
                "anchors (&, *) and variables",
            )

    def _variable(self, match: re.Match[str], node: yaml.Node, path: KeyPath) -> str:
        name, default = match[1], match[2]
        # As in a shell, the default also replaces an empty variable.
        found = self._environment.get(name) or default
        if found is None:
            self._refuse(
                node,
                path,
                f"the environment variable {name} is not set; set it, or write "
                f"${{{name}:-DEFAULT}}",
            )
        return found

    def _refuse(self, node: yaml.Node, path: KeyPath, message: str) -> NoReturn:
        key = redacted_value(".".join(map(str, path)))
        raise JobFileError([Problem(self._file, node.start_mark.line + 1, key, message)])
