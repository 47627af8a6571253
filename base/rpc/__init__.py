"""gRPC and HTTP servers, with TLS, tokens and health checks."""
