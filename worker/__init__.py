"""The training loop: batching, learners, progressive validation and the guard.

Interface: `settings`, `loop`, `batch_loop`, `learner_factory`, `counters`, `outcomes`, `errors`, `stream`, `learning`, `pacing`,
`accounting`, `reporting`, `metrics` and `guard`.
"""
