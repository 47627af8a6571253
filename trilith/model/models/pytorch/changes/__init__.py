"""Carry a stored module's weights over to an edited module (docs/design/pytorch.md#changes).

Interface: `recording.record_trace`, `equality.is_same_trace`, `conversion.ModuleConverter` and `replay.TracedModel`.
"""
