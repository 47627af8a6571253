"""Admission filters to test on, and kernels that show them many fids."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.jit.decorators import kernel
from trilith.ps.admission import AdmissionFilter, AdmitAfter
from trilith.ps.kernels.admit import observe_and_admit
from trilith.ps.kernels.sketch import sketch_add

if TYPE_CHECKING:
    from trilith.base.arrays import I64, U64, Bool


@kernel
def estimate_all(
    fids: np.ndarray,
    counts: np.ndarray,
    estimates: np.ndarray,
    cells: np.ndarray,
    wide_cells: np.ndarray,
    periods: np.ndarray,
    clock: np.ndarray,
    changed: np.ndarray,
) -> None:
    for i in range(fids.shape[0]):
        estimates[i] = sketch_add(
            fids[i], np.int64(counts[i]), cells, wide_cells, periods, clock, changed
        )


@kernel
def admit_each(
    fids: np.ndarray,
    counts: np.ndarray,
    salt: np.uint64,
    admitted: np.ndarray,
    slot_policy: np.ndarray,
    policies: np.ndarray,
    cells: np.ndarray,
    wide_cells: np.ndarray,
    periods: np.ndarray,
    clock: np.ndarray,
    changed: np.ndarray,
) -> None:
    for i in range(fids.shape[0]):
        admitted[i] = observe_and_admit(
            fids[i],
            np.int64(counts[i]),
            salt,
            slot_policy,
            policies,
            cells,
            wide_cells,
            periods,
            clock,
            changed,
        )


def add(admission: AdmissionFilter, fids: U64, count: int = 1) -> I64:
    """Count every fid in turn; the estimates."""
    estimates = np.zeros(len(fids), np.int64)
    estimate_all(
        fids, np.full(len(fids), count, np.uint32), estimates, *admission.kernel_arrays[2:]
    )
    return estimates


def admit(admission: AdmissionFilter, fids: U64, count: int = 1, salt: int = 0) -> Bool:
    """Show the filter every fid in turn; whom it admits."""
    admitted = np.zeros(len(fids), np.bool_)
    counts = np.full(len(fids), count, np.uint32)
    admit_each(fids, counts, np.uint64(salt), admitted, *admission.kernel_arrays)
    return admitted


def counting_filter(
    occurrences: int = 3, remembered_fids: int = 1024, window_s: int | None = None
) -> AdmissionFilter:
    """A filter that admits fids of slot 0 after so many occurrences."""
    return AdmissionFilter(
        {0: AdmitAfter(occurrences)}, remembered_fids=remembered_fids, window_s=window_s
    )
