"""Pass impressions from a serving process to its parent, which writes them to the stream.

Impressions have their own channel, so that a slow write delays neither model updates nor shutdown orders.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import pyarrow as pa

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.process_channel import ProcessChannel


def send_impressions(channel: ProcessChannel, records: pa.RecordBatch) -> None:
    """Send impressions to the parent process, and wait until it has written them. Raises OSError."""
    # Pickle would handle each column in Python, and the parent maps this buffer without a copy.
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, records.schema) as writer:
        writer.write_batch(records)
    channel.send(sink.getvalue())
    try:
        error = channel.receive()[0]
    except EOFError:
        error = "the process that writes impressions has died"
    if error is not None:
        raise OSError(error)


def write_impressions(channel: ProcessChannel, append: Callable[[pa.RecordBatch], None]) -> None:
    """Append each batch that a serving process sends, until that process exits."""
    with suppress(EOFError, OSError):
        while True:
            sent, error = channel.receive()[0], None
            try:
                append(pa.ipc.open_stream(sent).read_next_batch())
            except Exception as rejected:  # noqa: BLE001  # the sending process counts and logs it
                error = f"{type(rejected).__name__}: {rejected}"
            channel.send(error)
    channel.end()
