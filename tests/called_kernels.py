"""Find the kernels that a call runs."""

import cProfile

from trilith.base.jit.decorators import KERNELS


def called_kernels(function, *arguments):
    """Return the names of the kernels that `function` calls from Python."""
    # numba hides its calls from profilers by default.
    for kernel in KERNELS.values():
        kernel._enable_sysmon = True
    try:
        with cProfile.Profile() as profile:
            function(*arguments)
    finally:
        for kernel in KERNELS.values():
            kernel._enable_sysmon = False

    called = {getattr(entry.code, "co_name", "") for entry in profile.getstats()}
    return called & {name.rpartition(".")[2] for name in KERNELS}
