"""Exploration policies, which sometimes show uncertain items and report the probability of each choice.

Interface: `policies.Explore`, `policies.sample_slate`, `choice.choose_slate`, `messages` and `uncertainty`.
"""
