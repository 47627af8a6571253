"""Pass impressions from a serving process to its parent, which writes them to the stream.

Impressions have their own channel, so that a slow write delays neither model updates nor shutdown orders.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import pyarrow as pa

from trilith.base.errors import PartlyWrittenError
from trilith.serving.errors import ServingError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.process_channel import ProcessChannel


def send_impressions(channel: ProcessChannel, records: pa.RecordBatch) -> None:
    """Send impressions to the parent process, and wait until it has written them.

    Raises OSError if the parent's disk failed, and ServingError if another attempt would be in vain.
    """
    # Pickle would handle each column in Python, and the parent maps this buffer without a copy.
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, records.schema) as writer:
        writer.write_batch(records)
    try:
        channel.send(sink.getvalue())
        error, _ = channel.receive()  # the parent replies with None or an exception
    except EOFError, OSError:
        error = ServingError("the process that writes impressions has died")
    if error is not None:
        raise error


def write_impressions(channel: ProcessChannel, append: Callable[[pa.RecordBatch], None]) -> None:
    """Append each batch that a serving process sends, until that process exits."""
    error: Exception | None
    with suppress(EOFError, OSError):
        while True:
            sent, _ = channel.receive()
            error = None
            try:
                append(pa.ipc.open_stream(sent).read_next_batch())
            except Exception as rejected:  # noqa: BLE001  # the sending process counts and logs it
                error = _error_for_sender(rejected)
            channel.send(error)
    channel.shutdown()


def _error_for_sender(error: Exception) -> Exception:
    """Return a picklable error of the same meaning. The sender retries only after a fault of the disk."""
    if isinstance(error, PartlyWrittenError):
        return error
    is_disk_fault = hasattr(error, "errno")
    return OSError(str(error)) if is_disk_fault else ServingError(str(error))
