"""The contextual bandit: a Bayesian logistic regression on crosses and per-item heads (ADR 0106).

Interface: `options.BanditSection`, and `features.Head` with its table `features.HEADS`.
"""
