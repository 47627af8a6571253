"""Run a job in one process, in which shard servers, workers and replicas call each other directly.

Interface: `run.LocalRun` runs a job. `waiting.WaitingProcess` serves until the store's lease is free.
`served_examples.ServedExamplesWait` waits until a run's predictions include a number of examples.
"""
