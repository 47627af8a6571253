"""A JSON log line is valid on a stream of any encoding."""

import json

from trilith.base.log_format import format_json_line


def test_a_json_line_is_printable_ascii():
    message = "12 × no label for José\x1b[2J\x7f\x9b"
    line = format_json_line("warning", message, at_s=0)
    assert line.isascii()
    assert line.isprintable()
    assert json.loads(line)["message"] == message
