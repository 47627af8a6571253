"""Load tests, which send requests to running servers at a given rate and measure their latency.

Interface: `open_loop.run_load_test`, `ramp.find_max_rate`, `request_log`, `synthetic`, `summary` and `page`.
"""
