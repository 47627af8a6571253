"""The processors that kernels are compiled for ahead of time, and whether this one is among them."""

from __future__ import annotations

import platform
from dataclasses import dataclass

from llvmlite import binding as llvm

# What x86-64-v3 has beyond x86-64, as LLVM calls it: Intel since 2013, AMD since 2015.
_X86_64_V3 = (
    "avx", "avx2", "bmi", "bmi2", "cx16", "f16c", "fma", "lzcnt", "movbe", "popcnt", "sahf", "sse3", "sse4.1",
    "sse4.2", "ssse3", "xsave",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Target:
    """cpu: as LLVM calls it. needs: the features without which a processor cannot run the code."""

    cpu: str
    needs: tuple[str, ...] = ()

    def lacking(self) -> list[str]:
        """What this processor does not have of that."""
        return sorted({*self.needs} - {*_own_features()})


def portable_target() -> Target:
    """What nearly all servers of this architecture run. Kernels run as they are compiled, so this processor has to as well."""
    wide = Target("x86-64-v3", _X86_64_V3)
    return wide if platform.machine() == "x86_64" and not wide.lacking() else Target("generic")


def native_target() -> Target:
    """This processor, with all that it has."""
    return Target(llvm.get_host_cpu_name(), _own_features())


def _own_features() -> tuple[str, ...]:
    try:
        features = llvm.get_host_cpu_features()
    except RuntimeError:  # LLVM cannot tell on this system, and numba then uses none
        return ()
    return tuple(sorted(name for name, is_there in features.items() if is_there))
