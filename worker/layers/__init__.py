"""Keep a model's large layers in the job's only worker (docs/design/parallel-training.md#layers-in-the-worker).

Interface: `keeper.LayerKeeper` and `choice.choose_layer_keeper`.
"""
