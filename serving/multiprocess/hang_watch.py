"""Find the serving processes that have gone silent, and those that hang."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.stopwatch import Stopwatch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from trilith.base.clock import Clock
    from trilith.serving.config import ServingConfig
    from trilith.serving.multiprocess.child_handle import ServingProcess

# Each process sends metrics this often.
_PULSE_S = 1.0
CHECK_EVERY_S = _PULSE_S / 4
# A process that has missed its reports for this long counts as hung in the job's status.
_SILENT_S = 3.0
# Some processes are killed no sooner than this. A slow sole process is better than none, and the libraries that a new
# model loads can hold the GIL of all processes at once.
_SLOW_HANG_TIMEOUT_S = 30.0


class HangWatch:
    """Measures the silence of serving processes. One thread calls find_hung() every CHECK_EVERY_S.

    now_s: The time for a process's `heard_s`, which find_hung() advances. It excludes pauses of this process.
    """

    def __init__(self, clock: Clock, config: ServingConfig, on_change: Callable[[], None]) -> None:
        """Create the watch. `on_change` is called when a process falls silent or recovers."""
        self.now_s = 0.0
        self._stopwatch = Stopwatch(clock, _PULSE_S)
        self._config = config
        self._on_change = on_change

    def find_hung(self, processes: Iterable[ServingProcess]) -> list[ServingProcess]:
        """Update each process's `is_silent`, and return those that have been silent for too long."""
        self.now_s = self._stopwatch.elapsed_s()
        hung = []
        for process in processes:
            heard_s = process.heard_s
            silent_s = 0.0 if heard_s is None else self.now_s - heard_s
            is_silent = silent_s >= _SILENT_S
            if is_silent != process.is_silent:
                process.is_silent = is_silent
                self._on_change()
            if silent_s >= self._timeout_s(process):
                hung.append(process)
        return hung

    def _timeout_s(self, process: ServingProcess) -> float:
        may_be_slow = self._config.in_child or process.is_warming_up
        return max(self._config.hang_timeout_s, _SLOW_HANG_TIMEOUT_S if may_be_slow else 0.0)
