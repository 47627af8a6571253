"""Dense variables, such as the weights of layers.

Interface: `spec.DenseSpec`, `store.DenseStore`, `layer_store.LayerStore` and `slices`.
"""

from typing import TYPE_CHECKING

from trilith._moved import make_forwarding_getattr

if not TYPE_CHECKING:
    __getattr__ = make_forwarding_getattr(__name__, "trilith.ps.dense.store")
