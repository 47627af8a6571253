"""The `mark` tensor in the state_dict() of an embedding on shards."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, NamedTuple, Self

import numpy as np

from trilith.base.errors import SpecError

if TYPE_CHECKING:
    from trilith.base.arrays import U8

_FORMAT = 1
# The JSON is padded to this size, because some checkpoint libraries load into the tensors of a new model.
_BYTES = 512


class SavedState(NamedTuple):
    """The name of a snapshot of the job's tables, and the module's own progress.

    mark: None if the module reads from replicas, and has loaded no checkpoint.
    steps: The module's number of steps, on which SparseAdam and the decay of Adagrad's rate depend.
    lr, first_lr: See BaseStorage.
    trained_s, earliest_s, is_gap_pending: See EventClock.
    """

    mark: str | None = None
    steps: int = 0
    lr: float | None = None
    first_lr: float | None = None
    trained_s: int | None = None
    earliest_s: int | None = None
    is_gap_pending: bool = False

    def encode(self) -> U8:
        text = json.dumps({"format": _FORMAT, **self._asdict()}).ljust(_BYTES)
        return np.frombuffer(text.encode(), np.uint8).copy()

    @classmethod
    def decode(cls, array: U8) -> Self:
        """Parse the result of encode(). Raises SpecError."""
        try:
            fields = json.loads(array.tobytes())
            saved_format = fields["format"]
            if saved_format == _FORMAT:
                return cls(*(fields[name] for name in cls._fields))
        except KeyError, TypeError, ValueError:
            raise SpecError(
                "its mark is damaged; load that uint8 tensor as it was saved, without converting "
                "or averaging it"
            ) from None
        raise SpecError(f"its mark has the format {saved_format}; load it with a later Trilith")
