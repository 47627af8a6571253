"""Performance benchmarks. Each module prints a table and writes one flat JSON object of numbers."""
