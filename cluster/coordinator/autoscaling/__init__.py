"""Add and release workers as the backlog changes (docs/design/control-plane.md#automatic-scaling).

Interface: `autoscaler` measures the job with `load`, and carries out the decisions of `policy`.
"""
