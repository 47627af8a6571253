"""Train and predict with a ModelSpec in the calling thread, without a coordinator or services (docs/design/library.md#model).

Interface: `engine.Engine`, and `storing`, which restores an engine from a checkpoint and writes it to a store.
The coordinator also uses the modules `warm_start` and `checkpoint_store`.
"""
