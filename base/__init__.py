"""Foundations that know nothing about models: clock, errors, settings, redaction, the JIT and RPC servers."""

from pathlib import Path

# The folder of the package `trilith`. In a checkout, its entries are links to the top-level packages.
PACKAGE_ROOT = Path(__file__).parents[1]
