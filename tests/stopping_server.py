"""A gRPC server that treats every call as a stopping server treats the calls that arrive at that moment."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import grpc

from tests.conditions import DEADLINE_S


class _CancelEveryCall(grpc.GenericRpcHandler):
    def service(self, _details):
        return grpc.unary_unary_rpc_method_handler(lambda _request, context: context.cancel())


@contextmanager
def stopping_server():
    """Yield the address of a server that ends every call with CANCELLED."""
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [_CancelEveryCall()], options=[("grpc.so_reuseport", 0)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            assert server.stop(0).wait(DEADLINE_S)
