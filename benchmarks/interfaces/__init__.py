"""Time the same operations through the command line, Python, gRPC and HTTP."""
