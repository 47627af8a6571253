"""The interval at which Python switches threads in training processes."""

from __future__ import annotations

# Training releases the GIL in every kernel, and other threads (preparation, saving, replicas) may then hold
# it this long. With Python's default of 5 ms, saving slowed training by a further 5 %. Serving-only processes
# keep the default, with which they send 10 % more responses on time under a fourfold overload.
SWITCH_INTERVAL_S = 0.0005
