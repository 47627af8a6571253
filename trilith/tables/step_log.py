"""The steps that a writer keeps, so that it can resend them to a standby that takes over."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.ps.loop import LoopStep

# A step's objects take about this much memory, besides its arrays.
_STEP_BYTES = 2_048


class StepLog:
    """The steps with the numbers from `begin` up to, but not including, `end`."""

    def __init__(self, begin: int) -> None:
        self._steps: deque[LoopStep] = deque()
        self.begin = begin
        self.size_bytes = 0

    @property
    def end(self) -> int:
        return self.begin + len(self._steps)

    def __getitem__(self, number: int) -> LoopStep:
        return self._steps[number - self.begin]

    def append(self, step: LoopStep) -> None:
        self._steps.append(step)
        self.size_bytes += _size_bytes(step)

    def drop_before(self, number: int) -> None:
        """Drop the earlier steps. The last one always stays, because resending it shows whether a shard is behind."""
        while self.begin < min(number, self.end - 1):
            self.size_bytes -= _size_bytes(self._steps.popleft())
            self.begin += 1


def _size_bytes(step: LoopStep) -> int:
    size_bytes = _STEP_BYTES
    for gradients in step.rows.values():
        size_bytes += gradients.fids.nbytes + gradients.grads.nbytes + gradients.counts.nbytes
    for update in (*step.assigned.values(), *step.state.values()):
        size_bytes += update.fids.nbytes + update.rows.nbytes
    return size_bytes
