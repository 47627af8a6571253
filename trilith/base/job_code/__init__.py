"""The user's Python code of a job, as a copy that all processes of a run share (docs/design/control-plane.md#carried-code).

Interface: `files.JobCode`, `files.Entry` and the functions of `pinning`.
"""
