"""Recommenders, feeds and top-k retrieval (docs/design/retrieval.md).

The core never imports this package. It loads the classes that base.hooks lists, and only for a job that recommends.
Each subpackage imports only those before it: `model`, `training` or `serving`, and `tasks`.
"""
