"""Load tests, which send requests to running servers at a given rate and measure their latency.

Interface: `open_loop.load_servers`, `ramp.ramp`, `request_log`, `synthetic`, `summary` and `page`.
"""
