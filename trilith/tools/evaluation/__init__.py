"""Off-policy evaluation, which estimates the reward of other policies from an exploration log.

Interface: `choice_log.read_choices` and `estimates.estimate_reward`.
"""
