"""Read a job's stream as micro-batches, before they are prepared for training."""

from trilith.job.opening.stream import _iter_sized_passes


def iter_passes(plan, request):
    """Yield (pass number, batches) for each pass, resuming at the shards' offsets."""
    for number, batches, _ in _iter_sized_passes(plan, request, unread=None):
        yield number, batches
