"""Recommenders, feeds and top-k retrieval (docs/design/retrieval.md).

The core never imports this package. It loads the classes that base.hooks lists, and only for a job that recommends.

Interface: `tasks`, `training`, `serving` and `model`, each of which imports only those after it.
"""
