"""Load tests: requests at a given rate to running servers, and their latency."""
