"""Create model versions and checkpoints, and choose the one from which a job resumes.

Interface: `checkpoints`, `barrier`, `loop_barrier`, `last_checkpoint` and `recovery`.
"""
