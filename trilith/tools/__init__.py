"""Offline and diagnostic tools that the trilith command and the Python API run.

Interface: `compare`, `evaluation`, `init`, `load`, `report` and `scoring`.
"""
