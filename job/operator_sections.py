"""The sections of a job file for those who run it: admin, status_page, cluster. None changes what is learned."""

from typing import Annotated, Literal

from trilith.base.rpc.service_keys import ServiceTls, ServiceTokens, tls_key, tokens_key
from trilith.base.section import (
    Address,
    Duration,
    Size,
    Text,
    at_most,
    bounded,
    key,
    section,
    written_as,
)


@section
class AdminSection:
    """The service that `ps-admin` calls. To listen beyond this machine it needs `tokens` and `tls`."""

    # Of `listen`, which job takes apart; port 0: any free one.
    host: str = "127.0.0.1"
    port: int = 0
    listen: Address = key(
        "HOST:PORT. Port 0: any free one; `ps-admin` finds it through the store.",
        "127.0.0.1:8600",
        default="127.0.0.1:0",
    )
    tls: ServiceTls = tls_key()
    tokens: ServiceTokens = tokens_key()


@section
class StatusPageSection:
    """The page that shows how the job stands, and the same figures for Prometheus at `/metrics`. It changes nothing. To listen
    beyond this machine it needs `tokens`.
    """

    # As of AdminSection.
    host: str = "127.0.0.1"
    port: int = 0
    listen: Address = key(
        "HOST:PORT. Port 0: any free one, which the job says at its start.",
        "127.0.0.1:8700",
        default="127.0.0.1:0",
    )
    tls: ServiceTls = tls_key()
    tokens: ServiceTokens = tokens_key()


# required: never two on one machine. preferred: on machines of their own where there are enough.
Apart = Literal["required", "preferred"]


@section
class NeedsSection:
    """What one process needs free on its machine. Ray places it by that, and does not hold it to it."""

    num_cpus: float = key("Processor cores.", 2, ge=0, le=1_024, default=1.0)
    memory_bytes: Size | None = key("Memory. null: any.", "16GiB", name="memory", default=None)
    custom: dict[Text, Annotated[float, bounded(gt=0, le=1e9)]] = key(
        "Custom resources of Ray, by name, which only some machines offer.",
        {"large_memory": 1},
        default_factory=dict,
    )

    def bundle(self) -> dict[str, float]:
        """As Ray asks for it."""
        found = {"CPU": self.num_cpus, "memory": float(self.memory_bytes or 0), **self.custom}
        return {name: amount for name, amount in found.items() if amount > 0}


@section
class RolesSection:
    """What each kind of process needs free on its machine."""

    shard: NeedsSection = key(
        "Each shard server, standbys included.", {"memory": "16GiB"}, default=NeedsSection()
    )
    worker: NeedsSection = key("Each worker.", {"num_cpus": 2}, default=NeedsSection())
    replica: NeedsSection = key("Each replica.", {"num_cpus": 2}, default=NeedsSection())
    coordinator: NeedsSection = key(
        "The coordinator, which needs little.",
        {"num_cpus": 0.5},
        default=NeedsSection(num_cpus=0.1),
    )
    events: NeedsSection = key(
        "The process that takes events and joins them, where the job has one.",
        {"num_cpus": 2},
        default=NeedsSection(),
    )


@section
class ClusterSection:
    """How the job runs on a Ray cluster. Read only with `--cluster`."""

    shards: Annotated[int, written_as(Annotated[int, bounded(ge=1, le=1_024)] | None)] = key(
        "Shards that the rows are spread over. null: `train.shards`.",
        4,
        default=None,
    )
    standbys: Annotated[int, written_as(Annotated[int, bounded(ge=0, le=3)] | None)] = key(
        "Hot copies of each shard, ready to take its place. null: `train.standbys`.",
        1,
        default=None,
    )
    workers: int = key(
        "Processes that learn. A partition of the stream is read by one of them at a time.",
        4,
        ge=1,
        le=1_024,
        default=1,
    )
    replicas: int | None = key(
        "Servers of predictions. null: `serve.replicas` with `trilith serve`, none with "
        "`trilith train`.",
        2,
        ge=0,
        le=64,
        default=None,
    )
    staleness: int = key(
        "Batches that may be on their way to the shards while the next one is pulled.",
        0,
        ge=0,
        le=64,
        default=1,
    )
    resources: RolesSection = key(
        "What each process needs free on its machine.",
        {"shard": {"memory": "16GiB"}},
        default=RolesSection(),
    )
    standby_apart: Apart = key(
        "Whether the copies of a shard must be on machines of their own. preferred: if there "
        "are enough.",
        "required",
        default="preferred",
    )
    replicas_apart: Apart = key(
        "Whether replicas must be on machines of their own. preferred: if there are enough.",
        "required",
        default="preferred",
    )
    start_timeout_s: Annotated[Duration, at_most("1d")] = key(
        "How long to wait for free resources, and for each process to come up.",
        "10m",
        name="start_timeout",
        default=60.0,
    )
    encrypt: bool | None = key(
        "Encrypt what shards, workers and replicas send each other, with a certificate that is made "
        "at each start. Ray carries it to them. null: where Ray encrypts its own messages (`RAY_USE_TLS=1`).",
        True,
        default=None,
    )
