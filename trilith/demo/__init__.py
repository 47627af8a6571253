"""The demo, which trains on a synthetic stream and serves gRPC requests in one process.

Interface: `job.demo_plan`, `run.run_demo`, `summary.summarize`, `findings` and `page.demo_page`.
"""
