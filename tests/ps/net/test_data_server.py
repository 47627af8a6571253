"""A shard's server has capacity for the largest job."""

import resource

from tests.ps.net.served import ConcurrentShard, serve
from tests.ps.shards import make_shard
from trilith.job.schema.operator_sections import MAX_WORKERS
from trilith.ps.net import data_server
from trilith.serving.config import MAX_REPLICAS


def test_thread_and_connection_limits_cover_the_maximum_cluster_size(monkeypatch):
    limits, made = [1_024, 1 << 20], {}

    def set_limit(_, wanted):
        limits[:] = wanted

    class Server:
        def __init__(self, threads, options):
            made.update(options, threads=threads._max_workers)

    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limits))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    monkeypatch.setattr(data_server.grpc, "server", Server)
    serve(ConcurrentShard(make_shard()))
    # A replaced process may run as long as its replacement.
    assert made["threads"] > 2 * (3 * MAX_WORKERS + 2 * MAX_REPLICAS)
    assert made["grpc.max_allowed_incoming_connections"] > 2 * (MAX_WORKERS + MAX_REPLICAS)
