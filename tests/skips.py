"""Turn skipped tests into failures if TRILITH_FAIL_ON_SKIP is set, so that CI cannot lose tests unnoticed."""

import os

from tests.time_limit import OUT_OF_TIME


def fail_if_skipped(report):
    """Mark the report of a skipped test or module as failed, and return it.

    Public data sets cannot be installed, so a reason that names TRILITH_DATA still allows a skip. So does the deadline of
    the slow tests, because tests/run.py reports how many it has left out.
    """
    if "TRILITH_FAIL_ON_SKIP" in os.environ and report.skipped and not hasattr(report, "wasxfail"):
        *_, reason = report.longrepr
        if "TRILITH_DATA" not in reason and OUT_OF_TIME not in reason:
            report.outcome = "failed"
            report.longrepr = f"{reason}; CI must run this test, so install its needs in .ci/run"
    return report
