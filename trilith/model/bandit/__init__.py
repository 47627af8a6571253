"""The contextual bandit: a Bayesian logistic regression on crosses and per-item heads (docs/design/retrieval.md#bandit).

Interface: `options.BanditSection`, and `features.Head` with its table `features.HEADS`.
"""
