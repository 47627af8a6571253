"""The training loop: batching, learners, progressive validation and the guard.

Interface: `loop`, `batch_loop`, `learner_factory`, `grain`, `heartbeat`, `counters`, `errors`, `stream`,
`metrics` and `guard`.
"""
