"""Carry a stored module's weights over to an edited module (docs/design/pytorch.md#changes)."""
