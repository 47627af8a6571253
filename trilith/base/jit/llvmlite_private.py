"""The only use of llvmlite's private API: compiling one function for CPU features that its target lacks."""

from __future__ import annotations

from typing import Any


def set_target_features(function: Any, features: str) -> None:
    """Make LLVM compile an IR function for `features`, such as "+avx512f". Call it only on a CPU that has them."""
    function.attributes.add("noinline")
    # llvmlite's own add() rejects attributes that have a value.
    set.add(function.attributes, f'"target-features"="{features}"')
