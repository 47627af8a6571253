"""The demo, in which one job catches up on a synthetic history, and then serves and trains live.

Interface: `history.write_history`, `job.demo_plan`, `run.Demo`, `summary.summarize`, `findings` and
`page.demo_page`.
"""
