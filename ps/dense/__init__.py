"""Dense variables, such as the weights of layers.

Interface: `spec.DenseSpec`, `store.DenseStore`, `layer_store.LayerStore` and `slices`.
"""
