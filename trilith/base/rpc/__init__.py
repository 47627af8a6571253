"""gRPC and HTTP servers, with TLS, tokens and health checks.

Interface: `grpc_server.GrpcServer`, `http_calls.HttpService`, `addresses`, `forks`, `listening`, `tls` and `tokens`.
"""
