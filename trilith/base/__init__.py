"""Foundations that do not depend on models: time, errors, settings, kernel compilation and RPC servers.

Interface: `arrays`, `clock`, `contexts`, `crash_points`, `errors`, `formatting`, `metrics`, `reasons`, `redaction`, `section`,
`system`, `units`, `jit`, `job_code` and `rpc`.
"""

from pathlib import Path

# The folder of the package `trilith`. In a checkout, some of its entries are links to top-level packages.
PACKAGE_ROOT = Path(__file__).parents[1]
