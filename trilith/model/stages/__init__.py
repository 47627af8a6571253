"""The stages that a pipeline runs around a model's core, such as calibration and stacking (ADR 0117).

Interface: `stage`, `floor`, `normalized`, `platt`, `stacking` and `tiers`.
"""
