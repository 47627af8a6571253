"""Profile a data file and write a job file for it, for `trilith init`.

Interface: `draft`, `drafter.Options`, `job_text.job_text`, `features.infer_feature`, `pairs.select_pairs` and `errors`.
"""
