"""The preflight check that runs on every cluster machine before a job is placed.

The function is pickled by value, because the machine may lack this version of trilith. It therefore imports
inside its body and returns plain values.
"""

from __future__ import annotations

from typing import Any


def inquire(store: str) -> dict[str, Any]:
    """Describe this machine's Python, code, and view of the store at the given URL.

    The `store` entry is the store's creation time in microseconds, or None if there is no store.
    `trilith_fault` and `store_fault` are error messages or None.
    """
    import platform
    import socket

    found: dict[str, Any] = {
        "python": platform.python_version(),
        "host": socket.gethostname(),
        "fingerprint": None,
        "store": None,
        "trilith_fault": None,
        "store_fault": None,
    }

    def said(error: BaseException) -> str:
        return f"{type(error).__name__}: {error}".partition("\n")[0]

    try:
        from trilith.base.fingerprint import code_fingerprint

        found["fingerprint"] = code_fingerprint()
    except Exception as error:  # noqa: BLE001  # whatever it is, it is that machine's fault
        found["trilith_fault"] = said(error)
        return found
    try:
        from trilith.ps.store.identity import read_identity
        from trilith.ps.store.opening import open_location

        # On a busy machine, an object store's client takes seconds to import.
        identity = read_identity(open_location(store, deadline_s=20.0))
        found["store"] = None if identity is None else identity.created_us
    except Exception as error:  # noqa: BLE001
        found["store_fault"] = said(error)
    return found
