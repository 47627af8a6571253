"""Open the resources that a job names: its sources, streams, services and other jobs' models.

Interface: `source`, `join`, `events` and `runtime` for the planner; `stream` and `checkpoint_model` for a plan.
"""
