"""Train on prepared batches: fill in their state, predict, and push the updates to the shards.

Interface: `learners.Learner`, `step_runner`, `step`, `grain` and `frozen_model`.
"""
