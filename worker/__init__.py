"""The training loop: batching, learners, progressive validation and the guard.

Interface: `loop`, `batch_loop`, `learner_factory`, `grain`, `heartbeat`, `errors`, `stream`, `metrics` and `guard`.
"""
