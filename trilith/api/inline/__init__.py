"""Run a job's model in the calling thread, without a coordinator, ports or background services (ADR 0087).

Interface: `engine.InlineEngine`, `predictions`, `single_records.SingleRecords` and `saving`.
"""
