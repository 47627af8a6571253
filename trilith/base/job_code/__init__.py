"""The user's Python code of a job, as a copy that all processes of a run share (docs/design/pytorch.md#the-jobs-code).

Interface: `files.JobCode`, `files.Entry` and the functions of `pinning`.
"""
