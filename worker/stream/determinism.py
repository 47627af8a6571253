"""A periodic check that user-defined feature functions are deterministic."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from trilith.model.columns.computed import nondeterminism_warning, nondeterministic_columns

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from trilith.model.features import FeatureSpec
    from trilith.worker.stream.preparation import PreparedBatch

logger = logging.getLogger(__name__)


def check_determinism(
    stream: Iterable[PreparedBatch], features: FeatureSpec
) -> Iterator[PreparedBatch]:
    """Yield the batches unchanged, and occasionally check that user-defined functions are deterministic."""
    reported: set[str] = set()
    for number, prepared in enumerate(stream, start=1):
        if number & (number - 1) == 0:
            columns = prepared.records.columns
            for name in nondeterministic_columns(features.computed, columns, features.missing):
                if name not in reported:
                    reported.add(name)
                    logger.warning("%s", nondeterminism_warning(name))
        yield prepared
