"""An Iceberg catalog for tests that write tables."""

import atexit


def memory_catalog(folder):
    """Return a catalog whose tables lie in a folder. It stays open, because the tables commit through it."""
    from pyiceberg.catalog.memory import InMemoryCatalog

    catalog = InMemoryCatalog("here", warehouse=folder.as_uri())
    atexit.register(catalog.close)
    return catalog
