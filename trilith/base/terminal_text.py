"""Keep IDs and other text from the data from controlling a terminal."""

import re
from typing import TextIO

# Control characters other than tab and line ends, and the characters that reverse the direction of text.
_CONTROLS = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]|\r(?!\n)")


def escape_controls(text: str) -> str:
    r"""Replace control characters with JSON's escapes, so that JSON output keeps its meaning.

    >>> print(escape_controls("\x1b[2Jgus"))
    \u001b[2Jgus
    """
    return _CONTROLS.sub(lambda control: f"\\u{ord(control[0]):04x}", text)


def unescaped(stream: TextIO) -> TextIO:
    """Return the stream behind a command's standard stream, which writes control characters as they are."""
    return getattr(stream, "rich_proxied_file", stream)
