"""gRPC and HTTP servers, with TLS, tokens and health checks.

Interface: `grpc_server.GrpcServer`, `http_calls.HttpService`, `addresses`, `listening`, `tls` and `tokens`.
"""
