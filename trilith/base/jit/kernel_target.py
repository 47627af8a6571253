"""Target CPUs for ahead-of-time kernel compilation."""

from __future__ import annotations

import platform
from dataclasses import dataclass

from llvmlite import binding as llvm

# LLVM's names for the features that x86-64-v3 adds to x86-64 (Intel since 2013, AMD since 2015).
_X86_64_V3 = (
    "avx", "avx2", "bmi", "bmi2", "cx16", "f16c", "fma", "lzcnt", "movbe", "popcnt", "sahf", "sse3", "sse4.1",
    "sse4.2", "ssse3", "xsave",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Target:
    """A compilation target: the CPU's name in LLVM, and the CPU features that the code needs."""

    cpu: str
    needs: tuple[str, ...] = ()

    def missing_features(self) -> list[str]:
        """Return the required features that this machine's CPU lacks."""
        return sorted({*self.needs} - {*_host_cpu_features()})


AVX2 = Target("x86-64-v3", _X86_64_V3)
AVX512 = Target(
    "x86-64-v4", (*_X86_64_V3, "avx512bw", "avx512cd", "avx512dq", "avx512f", "avx512vl")
)
# These matrix products are faster with AVX-512, so a folder for AVX2 has a second version of them.
AVX512_KERNELS = ("model.kernels.mlp.add_mlp", "model.kernels.sparse_product.sparse_backward")


def portable_target() -> Target:
    """Return a target that nearly all servers of this architecture, including this one, can run."""
    has_avx2 = platform.machine() == "x86_64" and not AVX2.missing_features()
    return AVX2 if has_avx2 else Target("generic")


def native_target() -> Target:
    """Return a target that uses every feature of this machine's CPU."""
    return Target(llvm.get_host_cpu_name(), _host_cpu_features())


def _host_cpu_features() -> tuple[str, ...]:
    try:
        features = llvm.get_host_cpu_features()
    except RuntimeError:  # LLVM cannot detect features here, so numba uses none
        return ()
    return tuple(sorted(name for name, is_there in features.items() if is_there))
