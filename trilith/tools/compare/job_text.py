"""Change values in a job file while preserving its comments, order and quoting."""

from __future__ import annotations

import io
import re
from typing import TYPE_CHECKING, Any

from ruamel.yaml import YAML

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.job.schema.document import KeyPath

# Matches a list whose dashes are not indented relative to its key.
_FLUSH_LIST = re.compile(r"^- ", re.MULTILINE)


def apply_changes_to_text(text: str, changes: Mapping[KeyPath, Any], heading: str) -> str:
    """Return a job file's text with the changes applied and `heading` as a first-line comment.

    The paths must have been validated by Document.with_value.
    """
    yaml: Any = YAML()
    yaml.preserve_quotes = True
    yaml.width = 1 << 16
    if not _FLUSH_LIST.search(text):
        yaml.indent(mapping=2, sequence=4, offset=2)
    root: Any = yaml.load(text)
    for path, value in changes.items():
        node = root
        for key in path[:-1]:
            node = _get_or_create_child(node, key)
        node[_resolve_key(node, path[-1])] = value
    written = io.StringIO()
    yaml.dump(root, written)
    return f"# {heading}\n{written.getvalue()}"


def _get_or_create_child(node: Any, key: str | int) -> Any:
    place = _resolve_key(node, key)
    if isinstance(node, dict) and node.get(place) is None:
        node[place] = {}
    return node[place]


def _resolve_key(node: Any, key: str | int) -> str | int:
    """Return a mapping's key unchanged, or the index of the list item with this name or number."""
    if not isinstance(node, list):
        return key
    names = [item.get("name") if isinstance(item, dict) else item for item in node]
    return names.index(key) if key in names else int(key)
