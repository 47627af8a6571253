"""The `admin`, `status_page` and `cluster` sections of a job file. They do not affect the model."""

from typing import Annotated, Literal

from trilith.base.rpc.service_keys import (
    ServiceTls,
    ServiceTokens,
    tls_config_field,
    tokens_config_field,
)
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
from trilith.serving.config import MAX_REPLICAS


@section
class AdminSection:
    """The admin service, which `ps-admin` calls. A non-loopback address requires `tokens` and `tls`.

    Without `tokens`, it requires a generated secret, which `ps-admin` finds in the job's store.
    """

    # The host and port are parsed from `listen`. Port 0 picks a free port.
    host: str = "127.0.0.1"
    port: int = 0
    listen: Address = key(
        "HOST:PORT to listen on. Port 0 picks a free port, which `ps-admin` looks up in the checkpoint "
        "store.",
        "127.0.0.1:8600",
        default="127.0.0.1:0",
    )
    tls: ServiceTls = tls_config_field()
    tokens: ServiceTokens = tokens_config_field()


@section
class StatusPageSection:
    """The job's read-only status page and Prometheus `/metrics`. A non-loopback address requires `tokens`."""

    # Parsed from `listen`, as in AdminSection.
    host: str = "127.0.0.1"
    port: int = 0
    listen: Address = key(
        "HOST:PORT to listen on. Port 0 picks a free port, which the job prints at startup.",
        "127.0.0.1:8700",
        default="127.0.0.1:0",
    )
    tls: ServiceTls = tls_config_field()
    tokens: ServiceTokens = tokens_config_field()


MAX_WORKERS = 1_024
# required: never two on one machine. preferred: on separate machines if there are enough.
Apart = Literal["required", "preferred"]


@section
class ResourcesSection:
    """The resources that one process reserves. Ray uses them for placement and does not enforce them."""

    num_cpus: float = key("CPU cores to reserve.", 2, ge=0, le=1_024, default=1.0)
    memory_bytes: Size | None = key(
        "Memory to reserve. A shard derives its memory limit from it. null: no reservation.",
        "16GiB",
        name="memory",
        default=None,
    )
    custom: dict[Text, Annotated[float, bounded(gt=0, le=1e9)]] = key(
        "Ray custom resources to reserve, by name. Use them to place a process on particular machines.",
        {"large_memory": 1},
        default_factory=dict,
    )

    def to_ray_bundle(self) -> dict[str, float]:
        """Return the resources as a Ray placement bundle."""
        amounts = {"CPU": self.num_cpus, "memory": float(self.memory_bytes or 0), **self.custom}
        return {name: amount for name, amount in amounts.items() if amount > 0}


@section
class CoordinatorResourcesSection(ResourcesSection):
    """The resources that the coordinator reserves."""

    num_cpus: float = key("CPU cores to reserve.", 0.5, ge=0, le=1_024, default=0.1)


@section
class WorkerResourcesSection(ResourcesSection):
    """The resources that one worker reserves."""

    num_gpus: float = key(
        "GPUs to reserve for training a PyTorch module. With a fraction, several workers share one GPU.",
        1,
        ge=0,
        le=1,
        default=0.0,
    )

    def to_ray_bundle(self) -> dict[str, float]:
        gpus = {"GPU": self.num_gpus} if self.num_gpus else {}
        return ResourcesSection.to_ray_bundle(self) | gpus


@section
class RolesSection:
    """The resources that each kind of process reserves."""

    shard: ResourcesSection = key(
        "Resources for each shard server, including standbys.",
        {"memory": "16GiB"},
        default=ResourcesSection(),
    )
    worker: WorkerResourcesSection = key(
        "Resources for each training worker.", {"num_cpus": 2}, default=WorkerResourcesSection()
    )
    replica: ResourcesSection = key(
        "Resources for each serving replica.", {"num_cpus": 2}, default=ResourcesSection()
    )
    coordinator: CoordinatorResourcesSection = key(
        "Resources for the coordinator, which needs few.",
        {"num_cpus": 0.5},
        default=CoordinatorResourcesSection(),
    )
    events: ResourcesSection = key(
        "Resources for the process that receives and joins events, if the job has one.",
        {"num_cpus": 2},
        default=ResourcesSection(),
    )


@section
class ClusterSection:
    """How the job runs on a Ray cluster. Read only with `--cluster`."""

    shards: Annotated[int, written_as(Annotated[int, bounded(ge=1, le=1_024)] | None)] = key(
        "Number of shards that hold the embeddings. null: `train.shards`.",
        4,
        default=None,
    )
    standbys: Annotated[int, written_as(Annotated[int, bounded(ge=0, le=3)] | None)] = key(
        "Number of hot standbys per shard. A standby takes over if its shard fails. null: "
        "`train.standbys`.",
        1,
        default=None,
    )
    workers: int = key(
        "Number of training processes, or their minimum if `max_workers` is set. In a live stream, each needs "
        "its own partition.",
        4,
        ge=1,
        le=MAX_WORKERS,
        default=1,
    )
    replicas: int | None = key(
        "Number of serving replicas. null: `serve.replicas` with `trilith serve`, and 0 with `trilith "
        "train`.",
        2,
        ge=0,
        le=MAX_REPLICAS,
        default=None,
    )
    staleness: int = key(
        "Maximum number of batches whose gradients may be in flight while a worker pulls the weights "
        "for its next batch. Per-example updates use 0, so setting a higher value selects batch updates. "
        "Workers that take turns also use 0.",
        0,
        ge=0,
        le=64,
        default=1,
    )
    resources: RolesSection = key(
        "CPU, memory and custom resources to reserve for each kind of process.",
        {"shard": {"memory": "16GiB"}},
        default=RolesSection(),
    )
    standby_apart: Apart = key(
        "Whether a shard and its standbys must run on separate machines. preferred: only if there are "
        "enough machines.",
        "required",
        default="preferred",
    )
    replicas_apart: Apart = key(
        "Whether serving replicas must run on separate machines. preferred: only if there are enough "
        "machines.",
        "required",
        default="preferred",
    )
    start_timeout_s: Annotated[Duration, at_most("1d")] = key(
        "How long to wait for machines, for free resources, and for each process to start.",
        "10m",
        name="start_timeout",
        default=60.0,
    )
    hang_timeout_s: Annotated[Duration, at_most("1h", least="5s")] = key(
        "How long a process may be unresponsive before it is killed and restarted, at least 5s. Raise it if "
        "machines can be overloaded for longer.",
        "2m",
        name="hang_timeout",
        default=30.0,
    )
    encrypt: bool | None = key(
        "Encrypt the traffic between shards, workers and replicas. A certificate is generated at each "
        "start and distributed through Ray. null: encrypt if Ray uses TLS (`RAY_USE_TLS=1`).",
        True,
        default=None,
    )
    max_workers: int | None = key(
        "Maximum number of training processes. The job adds workers while it has a backlog and they make it "
        "faster, and releases them afterward. null: the job keeps `workers`.",
        16,
        ge=1,
        le=MAX_WORKERS,
        default=None,
    )

    @property
    def most_workers(self) -> int:
        """The largest number of workers that the job runs without an operator's command."""
        return max(self.workers, self.max_workers or 0)
