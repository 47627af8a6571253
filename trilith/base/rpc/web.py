"""The names that we use from aiohttp, imported on first use.

The import takes over 0.1 s, and most jobs end without a request to their status page.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aiohttp.http import *  # noqa: F403
    from aiohttp.web import *  # noqa: F403
else:

    def __getattr__(name: str) -> object:
        if name.startswith("_"):
            raise AttributeError(name)
        module = "aiohttp.http" if name.startswith("Http") else "aiohttp.web"
        return globals().setdefault(name, getattr(import_module(module), name))
