"""The online joiner, which turns each impression and its actions into exactly one training example.

Interface: `process.JoinerProcess` runs a `process.JoinPlan`. `spec` configures the join, and `status` and `balance` monitor it.
`delayed` holds back the labels of a replayed log.
"""
