"""Read a YAML job file as plain data, so that errors can report the file, line and key.

Scalars follow YAML 1.2: `off`, `no` and `12:30` are strings, and `1e-3` is a number. Duplicate keys are
errors. ${NAME} and ${NAME:-default} are expanded from the environment before a scalar's type is inferred.
File size, nesting depth and expanded size are limited. Messages never show the value of a variable or of a
key whose name suggests a secret.

This module is light so that a server can read its ports before the schema loads, which takes a second.
"""

from __future__ import annotations

import re
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NoReturn

import yaml

from trilith.base.errors import PsError
from trilith.base.local_path import resolve_local_path
from trilith.base.redaction import HIDDEN, is_malformed_credential_url, is_secret_name, redact_value
from trilith.ingest.errors import JoinSpecError, SourceSpecError
from trilith.job.errors import JobFileError, JobFileProblem
from trilith.model.errors import ModelError
from trilith.serving.errors import ServingError
from trilith.worker.errors import MetricsError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

# This limit is far above the size of a job file with 10,000 features.
_LONGEST_FILE = 2 << 20
_DEEPEST = 32  # levels of nesting
# This limits the size after aliases and variables are expanded. Each value counts as its characters plus _VALUE_SIZE.
_LARGEST_EXPANSION = 32 << 20
_VALUE_SIZE = 64
_LONGEST_NUMBER = 40  # characters
# Variable values shorter than this are not redacted from error messages.
_LEAST_SECRET = 8

# The location of a value: keys and list indices, starting at the root.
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
# PyYAML quotes anchor names in errors, and one may be a secret token that starts with & or *.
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
    """A parsed YAML mapping, with the line number of every key and list item.

    file: The file name shown in messages.
    folder: The base folder for relative paths.
    written: Maps each value expanded from environment variables to its unexpanded text.
    source_key: The key at which errors about `source` are reported. See LoadedJob.with_source().
    comments: The lines that hold only a comment.
    """

    file: str
    folder: Path
    root: dict[str, Any] = field(repr=False)
    lines: Mapping[KeyPath, int] = field(repr=False)
    written: Mapping[str, str] = field(default_factory=dict, repr=False)
    source_key: KeyPath = ("source",)
    comments: frozenset[str] = field(default=frozenset(), repr=False, compare=False)

    def line_number(self, path: KeyPath) -> int | None:
        """Return the line number of a key, or of its nearest ancestor in the file."""
        for end in range(len(path), -1, -1):
            if path[:end] in self.lines:
                return self.lines[path[:end]]
        return None

    def resolve_path(self, text: str) -> Path:
        """Resolve a path relative to the file's folder. Raises SpecError as resolve_local_path() does."""
        return resolve_local_path(text, self.folder)

    def value_at(self, path: KeyPath) -> Any:
        """Return the value at a key path, or None if the document has none."""
        value: Any = self.root
        for key in path:
            try:
                value = value[key]
            except KeyError, IndexError, TypeError:
                return None
        return value

    def with_value(self, path: KeyPath, value: Any) -> Document:
        """Return a copy with the value at a key path replaced, creating missing mappings.

        A string in the path selects a list item by name. Raises JobFileError if the path is invalid.
        """
        root = dict(self.root)
        container: Any = root
        resolved_path: KeyPath = ()

        # Copy each container along the path, so that this document stays unchanged. path[end] is the key after `key`.
        for end, key in enumerate(path, start=1):
            resolved_key = self._resolve_key(container, resolved_path, key)
            resolved_path = (*resolved_path, resolved_key)
            if end == len(path):
                container[resolved_key] = value
                break

            child = (
                container.get(resolved_key)
                if isinstance(container, dict)
                else container[resolved_key]
            )
            if child is not None and not isinstance(child, dict | list):
                self.reject(
                    resolved_path,
                    f"this value is not a mapping, so it has no key {path[end]}; set it as a whole",
                )
            container[resolved_key] = list(child) if isinstance(child, list) else dict(child or {})
            container = container[resolved_key]
        return replace(self, root=root)

    def _resolve_key(self, container: Any, resolved_path: KeyPath, key: str | int) -> str | int:
        """Return a mapping key unchanged, or convert a list item's name or number to its index."""
        if not isinstance(container, list):
            return key
        names = [item.get("name") if isinstance(item, dict) else item for item in container]
        if key in names:
            return names.index(key)
        if str(key).isdecimal() and int(key) < len(container):
            return int(key)
        known = ", ".join(str(name) for name in names if name is not None)
        raise self._error_at(resolved_path, f"this list has no item {key}; allowed: {known}")

    def format_path(self, path: KeyPath) -> str:
        """Format a key path such as features[user].ttl, using the names of list items if they have one."""
        text = ""
        for end, key in enumerate(path, start=1):
            if isinstance(key, str):
                key = redact_value(key)
                text += f".{key}" if text else key
                continue
            item = self.value_at(path[:end])
            name = item.get("name") if isinstance(item, dict) else None
            text += f"[{name if isinstance(name, str) else key}]"
        return text

    def make_problem(self, path: KeyPath, message: str) -> JobFileProblem:
        """Return a problem at a key path. In its message, ${NAME} replaces the values of variables, unless they are short."""
        for value, written in self.written.items():
            if len(value) >= _LEAST_SECRET:
                message = message.replace(value, written)
        return JobFileProblem(self.file, self.line_number(path), self.format_path(path), message)

    def reject(self, path: KeyPath, message: str) -> NoReturn:
        """Raise JobFileError at a key path. The message should explain what to change."""
        raise self._error_at(path, message)

    @contextmanager
    def located_at(self, *path: str | int) -> Iterator[None]:
        """Re-raise specification errors as a JobFileError at this key path."""
        try:
            yield
        except _SPEC_ERRORS as error:
            raise self._error_at(path, str(error)) from error

    def _error_at(self, path: KeyPath, message: str) -> JobFileError:
        if path[:1] == ("source",):
            path = (*self.source_key, *path[1:])
        return JobFileError([self.make_problem(path, message)])

    def redact(self, value: Any, key: str | int = "") -> Any:
        """Return a job file value with secrets redacted, for error messages. `key` is the key that holds it."""
        if value is None or isinstance(value, bool):
            return value
        if isinstance(key, str) and is_secret_name(key):
            return HIDDEN
        # A webhook's URL or USER:PASSWORD may have been written in place of the section that should hold it.
        if key in ("guard", "sasl") and isinstance(value, str) and ":" in value:
            return HIDDEN
        if isinstance(value, dict):
            return {
                redact_value(str(name)): self.redact(item, name) for name, item in value.items()
            }
        if isinstance(value, list | tuple):
            return [self.redact(item) for item in value]
        if str(value) in self.written:
            return self.written[str(value)]
        return redact_value(value) if isinstance(value, str) else value


def read_document(file: Path, environment: Mapping[str, str]) -> Document:
    """Read a YAML file. Raises JobFileError if it is unreadable or not a mapping."""
    name = str(file)
    try:
        with file.open("rb") as opened:
            data = opened.read(_LONGEST_FILE + 1)
        if len(data) > _LONGEST_FILE:
            message = f"the file has more than {_LONGEST_FILE >> 20} MiB, the limit for a job file"
            raise JobFileError([JobFileProblem(name, None, "", message)])
        text = data.decode("utf-8")
    except OSError as error:
        raise JobFileError(
            [JobFileProblem(name, None, "", f"the job file cannot be read: {error.strerror}")]
        ) from error
    except UnicodeDecodeError as error:
        raise JobFileError(
            [JobFileProblem(name, None, "", f"the job file is not UTF-8 text: {error}")]
        ) from error
    return parse_document(text, name, file.resolve().parent, environment)


def parse_document(text: str, file: str, folder: Path, environment: Mapping[str, str]) -> Document:
    """Parse YAML text, whose messages name `file`. Raises JobFileError if it is invalid or not a mapping."""
    try:
        node = yaml.compose(text, Loader=_Loader)
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark is not None else None
        reason = _ANCHOR.sub(r"\1", ", ".join(filter(None, (error.context, error.problem))))
        hint = _hidden_whitespace_hint(text.splitlines()[: line or 0])
        raise JobFileError(
            [JobFileProblem(file, line, "", f"is not YAML: {reason}{hint}")]
        ) from error
    except yaml.YAMLError as error:
        raise JobFileError([JobFileProblem(file, None, "", f"is not YAML: {error}")]) from error

    if node is None:
        raise JobFileError(
            [JobFileProblem(file, None, "", "the job file is empty; a job begins with job: NAME")]
        )
    if not isinstance(node, yaml.MappingNode):
        raise JobFileError([JobFileProblem(file, 1, "", "the file is not a mapping of keys")])

    reader = _Reader(file, environment)
    root: dict[str, Any] = reader.read_value(node, ())
    comments = frozenset(line for line in text.splitlines() if line.startswith("#"))
    return Document(file, folder, root, reader.lines, reader.written, comments=comments)


def _hidden_whitespace_hint(lines: Sequence[str]) -> str:
    """Return a hint if the last two lines have a leading tab or a non-breaking space, else ""."""
    for number, line in reversed(list(enumerate(lines, start=1))[-2:]):
        if line.startswith("\t"):
            return f"; line {number} begins with a tab: indent with spaces"
        if "\u00a0" in line:
            return f"; line {number} has a non-breaking space: replace it with a normal space"
    return ""


def referenced_variables(text: str) -> list[str]:
    """Return the distinct environment variables that a text refers to."""
    return list(dict.fromkeys(match[1] for match in _VARIABLE.finditer(text)))


def escape_variables(text: str) -> str:
    """Escape each ${NAME} in a string, so that variable expansion returns the original string."""
    # The unset variable expands to its default, "$", and the result is not expanded again.
    return text.replace("${", "${LITERAL_DOLLAR:-$}{")


def render_document(keys: Mapping[str, Any]) -> str:
    """Return a YAML text from which parse_document() reads these keys in any environment."""
    return yaml.dump(keys, Dumper=_LiteralDumper, sort_keys=False, default_flow_style=None)


class _LiteralDumper(yaml.SafeDumper):
    """Quotes every string and escapes its variables, except in keys, which are never expanded."""

    def represent_data(self, data: Any) -> yaml.Node:
        if isinstance(data, str):
            return self.represent_scalar(self.DEFAULT_SCALAR_TAG, escape_variables(data), '"')
        if isinstance(data, dict):
            pairs = [
                (self.represent_scalar(self.DEFAULT_SCALAR_TAG, key), self.represent_data(value))
                for key, value in data.items()
            ]
            return yaml.MappingNode(self.DEFAULT_MAPPING_TAG, pairs, flow_style=not pairs)
        return super().represent_data(data)


def url_or_path(text: str, folder: Path) -> str:
    """Return a URL unchanged, or resolve a path relative to the folder. Raises SpecError."""
    if "://" in text or text.startswith("memory:") or is_malformed_credential_url(text):
        return text
    return str(resolve_local_path(text, folder))


class _Loader(yaml.SafeLoader):
    """A YAML loader that rejects deep nesting before it overflows the interpreter's stack."""

    _depth = 0

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        self._depth += 1
        if self._depth > _DEEPEST:
            mark = self.peek_event().start_mark  # type: ignore[no-untyped-call]
            raise yaml.MarkedYAMLError(
                problem=f"it is nested more than {_DEEPEST} levels deep", problem_mark=mark
            )
        try:
            return super().compose_node(parent, index)
        finally:
            self._depth -= 1


class _Reader:
    """Converts YAML nodes to plain values, and collects `lines` and `written` for the Document."""

    def __init__(self, file: str, environment: Mapping[str, str]) -> None:
        self.lines: dict[KeyPath, int] = {}
        self.written: dict[str, str] = {}
        self._expansion = 0
        self._file = file
        self._environment = environment
        # These are the lists and mappings that enclose the current node.
        self._open_nodes: list[yaml.Node] = []

    def read_value(self, node: yaml.Node, path: KeyPath) -> Any:
        self.lines.setdefault(path, node.start_mark.line + 1)
        self._track_expanded_size(node, path, _VALUE_SIZE)
        if isinstance(node, yaml.ScalarNode):
            return self._read_scalar(node, path)

        if any(node is outer for outer in self._open_nodes):
            self._reject(node, path, "this YAML alias refers to itself")
        self._open_nodes.append(node)
        try:
            if isinstance(node, yaml.SequenceNode):
                return [self.read_value(item, (*path, i)) for i, item in enumerate(node.value)]
            if isinstance(node, yaml.MappingNode):
                return self._read_mapping(node, path)
        finally:
            self._open_nodes.pop()
        return self._reject(node, path, f"job files do not support the YAML type {node.tag}")

    def _read_mapping(self, node: yaml.MappingNode, path: KeyPath) -> dict[str, Any]:
        mapping: dict[str, Any] = {}
        for key_node, value_node in node.value:
            key = key_node.value
            if not isinstance(key_node, yaml.ScalarNode) or not isinstance(key, str):
                self._reject(key_node, path, "this mapping has a key that is not a plain name")
            self._check_encodable(key, key_node, path)
            key_path = (*path, key)
            if key in mapping:
                self._reject(key_node, key_path, "this key is given twice; keep one of them")
            self.lines[key_path] = key_node.start_mark.line + 1
            mapping[key] = self.read_value(value_node, key_path)
        return mapping

    def _read_scalar(self, node: yaml.ScalarNode, path: KeyPath) -> str | int | float | bool | None:
        text: str = node.value
        if "${" in text:
            text = _VARIABLE.sub(lambda match: self._substitute_variable(match, node, path), text)
            if text != node.value:
                # Record the text with ${NAME} for each variable, without its default.
                self.written[text] = _VARIABLE.sub(r"${\1}", node.value)
        self._check_encodable(text, node, path)
        self._track_expanded_size(node, path, len(text))

        if node.style is not None:  # quoted or block scalar
            return text
        if text in _CONSTANTS:
            return _CONSTANTS[text]

        is_integer = _INTEGER.fullmatch(text) is not None
        if not is_integer and _REAL.fullmatch(text) is None:
            return text
        if len(text) > _LONGEST_NUMBER:
            self._reject(
                node,
                path,
                f"the number has {len(text):,} characters, but the limit is {_LONGEST_NUMBER}; put it "
                "in quotes if it is a string",
            )
        return int(text) if is_integer else float(text)

    def _check_encodable(self, text: str, node: yaml.Node, path: KeyPath) -> None:
        """Reject strings that cannot be encoded as UTF-8, such as "\\ud83d"."""
        try:
            text.encode()
        except UnicodeEncodeError:
            self._reject(
                node, path, "this string contains an unpaired surrogate or bytes that are not UTF-8"
            )

    def _track_expanded_size(self, node: yaml.Node, path: KeyPath, size: int) -> None:
        self._expansion += size
        if self._expansion > _LARGEST_EXPANSION:
            self._reject(
                node,
                path,
                f"the file expands to more than {_LARGEST_EXPANSION >> 20} MiB here; use fewer anchors "
                "(&, *) and variables",
            )

    def _substitute_variable(self, match: re.Match[str], node: yaml.Node, path: KeyPath) -> str:
        name = match[1]
        default = match[2]
        # As in a shell, the default also replaces an empty variable.
        value = self._environment.get(name) or default
        if value is None:
            self._reject(
                node,
                path,
                f"the environment variable {name} is not set; set it, or write "
                f"${{{name}:-DEFAULT}}",
            )
        return value

    def _reject(self, node: yaml.Node, path: KeyPath, message: str) -> NoReturn:
        key = redact_value(".".join(map(str, path)))
        raise JobFileError([JobFileProblem(self._file, node.start_mark.line + 1, key, message)])
