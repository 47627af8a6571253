"""The stages that a pipeline runs around a model's core, such as calibration and stacking (docs/design/models.md#pipeline).

Interface: `stage`, `floor`, `normalized`, `platt`, `stacking` and `tiers`.
"""
