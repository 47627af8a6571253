"""Train one example at a time on parameters that are spread over several shards (docs/design/parallel-training.md#copies).

Interface: `joint_shards` and `working_copy`.
"""
