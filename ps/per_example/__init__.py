"""Train one example at a time on parameters that are spread over several shards (ADR 0119).

Interface: `joint_shards` and `working_copy`.
"""
