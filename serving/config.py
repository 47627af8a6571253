"""The `serve` section of a job file, which configures inference servers and does not affect training."""

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self

from trilith.base.rpc.addresses import is_loopback
from trilith.base.rpc.service_keys import (
    IDLE_S,
    ServiceTls,
    ServiceTokens,
    TracingSection,
    tls_config_field,
    tokens_config_field,
)
from trilith.base.section import Address, Duration, Text, at_most, bounded, key, section
from trilith.model.selection import SelectionRules
from trilith.serving.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable

# With more replicas, withdrawals and model versions would arrive later than documented (docs/design/control-plane.md#heartbeats).
MAX_REPLICAS = 256
MAX_PARTS = 64
_PORTS = range(65_536)
_SYNC_INTERVAL_S = 0.25
ValueWeights = dict[str, Annotated[float, bounded(ge=-1e12, le=1e12)]]


@section
class ImpressionSettings:
    """Logs the items shown, with their features as the model saw them, to a stream of the events service (or
    to a Kafka topic with `join.kafka`).
    """

    schema_name = "ImpressionsSection"

    stream: Text = key("Stream to log impressions to.", "impressions", default="impressions")
    sample: float = key(
        "Fraction of requests to log, sampled by request ID so that all servers agree.",
        0.1,
        gt=0,
        le=1,
        default=1.0,
    )
    item: Text | None = key(
        "Column that identifies a candidate, so that actions can refer to it. If null, the candidate's "
        "zero-based position in the request is used.",
        "item_id",
        default=None,
    )
    top: int | None = key(
        "Number of top candidates per request that users see, unless the request sets `places` or "
        "`explore`. If null, all are logged as shown.",
        10,
        ge=1,
        le=1_000_000,
        default=None,
    )
    # The job's event_time.column. Each impression also stores its time in a column of this name, so that training
    # finds it there, as in historical records.
    time_column: str | None = None
    # Whether the job sets serve.random_share. Each impression then records whether its slate was chosen at random.
    has_random_share: bool = False
    # Whether the model ignores a `position` column in requests. If so, and the server chooses the slate, impressions
    # record the positions that the server chose instead of those in the request.
    ignores_position: bool = False
    # Whether the job file omits the key `slates`, so that Trilith had to infer whether items are shown in slates.
    # The server then warns if the sizes of the first requests contradict that inference.
    infers_slates: bool = False


@section
class RecommendSettings:
    """Enables top-k retrieval: servers recommend items from all those that the model was trained on."""

    schema_name = "RecommendSection"

    item: Text = key("Categorical feature whose IDs are the items to recommend.", "article")
    shortlist: int | None = key(
        "Number of items retrieved by dot product and then ranked by the full model. It is raised to "
        "twice the requested k if that is larger. If null, it is 500, or 2,000 with `statistics`. "
        "With `candidates`, it is the number of candidates that the model rescores, by default 50.",
        1_000,
        ge=1,
        le=1_000_000,
        default=None,
    )
    exact_up_to: int | None = key(
        "Largest number of items for which retrieval is exact. Above it, approximate nearest-neighbor "
        "search is used, which needs the `search` extra. If null, retrieval is always exact.",
        500_000,
        ge=1,
        le=1_000_000_000,
        default=2_000_000,
    )
    available: Text | None = key(
        "Attribute of the items that withdraws an item from all recommendations while it is false, no or "
        "0, or for a numeric attribute, at most 0. Items without a value are available. If null, all are.",
        "in_stock",
        default=None,
    )
    unavailable: Literal["auto"] | tuple[Text, ...] | None = key(
        "More values of `available` that withdraw an item. `auto` stands for the usual English ones, such "
        "as out of stock, sold out, draft and f. Unless this is a list, the job warns about unknown words.",
        ["ausverkauft"],
        default=None,
    )
    selection: SelectionRules | None = key(
        "Keeps clicked items from returning, demotes ignored items and gives new items a trial. The job "
        "must train on what it shows. If null, only a recommender with a label has such rules.",
        {"user": "user"},
        default=None,
    )
    value: ValueWeights | None = key(
        "Weights by label name. Items are ranked by the weighted sum of the labels' expected values. A "
        "change needs no retraining. If null, the first label ranks.",
        {"click": 1, "purchase": 20},
        default=None,
    )


@section
class ServeSection:
    """Settings for the inference servers of `trilith serve`, including how often they get model updates."""

    replicas: int = key(
        "Number of inference servers, each with a full copy of the weights and its own port. If "
        "`parts` splits the model, this is the number of servers for each part.",
        2,
        ge=1,
        le=MAX_REPLICAS,
        default=1,
    )
    parts: int = key(
        "Number of parts to split the embeddings into, for models too large for one machine. Each "
        "server holds one part and reads the rest from its peers. Clients can call any server.",
        4,
        ge=1,
        le=MAX_PARTS,
        default=1,
    )
    listen: Address = key(
        "gRPC address (HOST:PORT) of the job, on each machine that has a replica. Replica N also has "
        "the port plus N to itself, and port 0 picks free ones. The host 0.0.0.0 requires `tokens`, `tls.client_ca` or `anonymous`.",
        "0.0.0.0:8500",
        default="127.0.0.1:8500",
    )
    http: Address | None = key(
        "Address (HOST:PORT) of the HTTP/JSON API, including feedback, /healthz and /readyz. Replicas "
        "get their ports as for `listen`. Limits, tokens and TLS are shared with gRPC. If null, only "
        "gRPC is served.",
        "0.0.0.0:8080",
        default=None,
    )
    http_idle_timeout_s: Annotated[Duration, at_most("1d")] = key(
        "How long an idle HTTP connection stays open. Set it above the idle timeout of your load balancer.",
        "1h",
        name="http_idle_timeout",
        default=IDLE_S,
    )
    sync_interval_s: Annotated[Duration, at_most("30d")] = key(
        "How often replicas receive a new model version, in wall-clock time. A job with more than 16 "
        "shards waits at least 1/64 second per shard, and one with more than 64 replicas 1/256 second per "
        "replica. Under load, servers also buffer impressions for this long, but for at most 250 ms.",
        "50ms",
        name="sync_interval",
        default=_SYNC_INTERVAL_S,
    )
    layer_sync_interval_s: Annotated[Duration, at_most("30d")] | None = key(
        "How often replicas receive the dense weights, in wall-clock time. If null, up to a million weights "
        "are part of every model version, and larger layers wait 1 second per million weights. "
        "A young model syncs them more often. With 0s, every model version has them.",
        "10m",
        name="layer_sync_interval",
        default=None,
    )
    threads: int = key("Number of request threads per replica.", 8, ge=1, le=1_024, default=4)
    processes: int | None = key(
        "Number of serving processes per replica. They share its port and one copy of the embeddings. "
        "`threads` and the limits apply to each process. More than one requires Linux. With 1, a "
        "single-process job serves from threads of the process that trains. If null, it serves from one "
        "child process where possible.",
        4,
        ge=1,
        le=256,
        default=None,
    )
    max_candidates: int = key(
        "Maximum number of candidates per request, and of IDs per lookup. Larger requests are rejected.",
        2_000,
        ge=1,
        le=1_000_000,
        default=10_000,
    )
    max_ids: int = key(
        "Maximum number of feature IDs per request, over all candidates. The IDs of a list feature in "
        "the context, and of crosses with it, count once per candidate. Larger requests are rejected.",
        1_000_000,
        ge=1,
        le=1_000_000_000,
        default=4_000_000,
    )
    max_message_bytes: int = key(
        "Maximum request size in bytes. Larger requests are rejected.",
        16_777_216,
        ge=1,
        lt=1 << 31,
        default=4 << 20,
    )
    max_concurrent_requests: int = key(
        "Maximum number of running and queued requests per replica. More are rejected at once.",
        200,
        ge=1,
        le=1_000_000,
        default=1_000,
    )
    notice_s: Annotated[Duration, at_most("1h")] = key(
        "How long a server keeps serving after SIGTERM while reporting that it is not ready, so that "
        "clients can move to other servers.",
        "5s",
        name="notice",
        default=0.5,
    )
    grace_s: Annotated[Duration, at_most("1h")] = key(
        "How long shutdown waits for requests in flight.", "10s", name="grace", default=5.0
    )
    metrics: Address | None = key(
        "Address (HOST:PORT) of the Prometheus metrics endpoint. Further replicas use the following "
        "ports. Tokens and TLS are shared with gRPC. If null, no metrics are served.",
        "127.0.0.1:9100",
        default=None,
    )
    tls: ServiceTls = tls_config_field()
    tokens: ServiceTokens = tokens_config_field()
    anonymous: bool = key(
        "Whether to accept requests without a token or client certificate, even from other machines or in a job "
        "whose other services have tokens. Use it behind an authenticating proxy.",
        True,
        default=False,
    )
    origins: tuple[Annotated[str, bounded(pattern=r"^[a-z-]+://[^A-Z/*\s]+$")], ...] = key(
        "Origins (SCHEME://HOST[:PORT]) of the web pages that may request predictions without a token.",
        ["https://shop.example"],
        default=(),
    )
    uncertainty: bool = key(
        "Whether replicas keep an uncertainty estimate for each ID, which all exploration policies but "
        "epsilon-greedy need. Requests with `places` then explore. This takes about 30 bytes per ID.",
        True,
        scope="model",
        default=False,
    )
    random_share: float | None = key(
        "Fraction of requests that get a uniformly random slate, as a baseline for the model's lift. It "
        "applies to Predict requests with `places` or `explore`, and to the shortlist of `recommend`. "
        "If null, none do.",
        0.05,
        gt=0,
        le=1,
        scope="both",
        default=None,
    )
    impressions: ImpressionSettings | None = key(
        "Logs the items shown to a stream. Requires `events` or `join.kafka`. If null, none are logged.",
        {"item": "item_id"},
        default=None,
    )
    recommend: RecommendSettings | None = key(
        "Enables top-k retrieval (the Recommend API). If null, requests must supply candidates.",
        {"item": "article"},
        scope="model",
        default=None,
    )
    lookup: tuple[Text, ...] = key(
        "Categorical, multi-valued or sequence features whose embeddings clients may read by ID (the Lookup "
        "API). Any client that may request predictions can read them.",
        ["item"],
        default=(),
    )
    modules: tuple[Text, ...] = key(
        "PyTorch modules and text encoders that these servers may load for models trained by other "
        "jobs, such as a challenger. The modules are imported from the directory of this job file.",
        ["next_ranker:Ranker"],
        default=(),
    )
    value: ValueWeights | None = key(
        "The same as `recommend.value`, for a job that only ranks the candidates of requests. If null, "
        "`recommend.value` applies.",
        {"click": 1, "purchase": 20},
        scope="model",
        default=None,
    )
    split_by: Text | tuple[Text, ...] = key(
        "Request column, such as the user's ID, whose value assigns a request to a model in an A/B test. "
        "Of several columns, the first with a value counts. Without a value, the request ID does.",
        "user",
        ["user", "visitor"],
        default=(),
    )

    def __post_init__(self) -> None:
        if not self.http_idle_timeout_s > 0:
            raise ConfigError("http_idle_timeout is 0; set it above 0, or leave it out")
        if self.origins and self.tokens:
            raise ConfigError("a token admits web pages of any origin; remove origins or tokens")

    @property
    def gather_s(self) -> float:
        """How long servers and joiners buffer records under load before they write them.

        This is the sync interval, because writing more often would not update replicas sooner. It is capped at the
        default sync interval, because a crash loses the buffered impressions.
        """
        return min(self.sync_interval_s, _SYNC_INTERVAL_S)

    @property
    def split_columns(self) -> tuple[str, ...]:
        return (self.split_by,) if isinstance(self.split_by, str) else self.split_by


@dataclass(frozen=True, slots=True)
class ServingConfig(ServeSection):
    """A server's settings: those of the job file's `serve` section, plus its addresses and processes."""

    # One server's addresses, from `listen`, `http` and `metrics`. Port 0 is any free port; None disables it.
    host: str = "127.0.0.1"
    port: int = 0
    http_host: str = "127.0.0.1"
    http_port: int | None = None
    metrics_host: str = "127.0.0.1"
    metrics_port: int | None = None
    # How many requests may be scored at once. More than one helps only with large requests, which mostly run without
    # the GIL.
    parallel_predictions: int = 1
    # Adds endpoints to the server's HTTP port, such as those that accept events. It is called with this configuration,
    # and returns a base.rpc.http_calls.HttpService.
    beside_http: Callable[[Any], Any] | None = None
    # Whether other processes may listen on the same ports.
    shares_port: bool = False
    # The distance of this replica's fixed ports from those of the job.
    port_offset: int = 0
    # The job's ports, on which this replica also answers if replica 0 is on another machine, or 0 if it does not.
    job_port: int = 0
    job_http_port: int = 0
    # Why this replica does not get a port that the job file sets, if it does not. Shown in the status.
    port_fault: str = ""
    # Whether each replica serves from one child process, instead of from threads of the process that trains.
    in_child: bool = False
    # Why the replicas serve from threads, if `processes` is None and no child process can be used. Shown in the status.
    why_in_threads: str = ""
    # How long a child process may be silent before it is replaced. On a cluster, this is cluster.hang_timeout.
    hang_timeout_s: float = 5.0
    # The tracing settings for child processes (base.rpc.tracing).
    tracing: TracingSection | None = None
    # The URL of the job's store, through which servers share the ONNX graphs of PyTorch modules.
    graph_store: str | None = field(default=None, repr=False)
    # Whether the job file has a serve section, so that training should prepare the model for servers.
    is_configured: bool = False

    def __post_init__(self) -> None:
        ServeSection.__post_init__(self)
        for name in (
            "threads",
            "parallel_predictions",
            "max_candidates",
            "max_ids",
            "max_message_bytes",
            "max_concurrent_requests",
            "processes",
        ):
            count = getattr(self, name)
            if count is not None and count < 1:
                raise ConfigError(f"{name} is {count}; it must be at least 1")

        for name in ("port", "http_port", "metrics_port"):
            port = getattr(self, name)
            if port is not None and port not in _PORTS:
                raise ConfigError(f"{name} is {port}; it must be 0 (any) to 65535")

        if not self.grace_s >= 0:
            raise ConfigError(f"grace_s is {self.grace_s}; it must be 0 or more")
        if not self.host:
            raise ConfigError(
                "host is empty; use 127.0.0.1, or 0.0.0.0 to accept connections from other machines"
            )
        self._check_authentication()

    def _check_authentication(self) -> None:
        """Raise ConfigError if other machines could call the server without identifying themselves."""
        needs_certificate = self.tls is not None and self.tls.ca is not None
        if self.tokens or needs_certificate or self.anonymous:
            return

        hosts = [self.host]
        if self.http_port is not None:
            hosts.append(self.http_host)
        if self.metrics_port is not None:
            hosts.append(self.metrics_host)
        public_host = next((host for host in hosts if not is_loopback(host)), None)
        if public_host is not None:
            raise ConfigError(
                f"listening on {public_host} would let other machines call this server without "
                "authentication; add tokens or tls.client_ca, set anonymous if a proxy authenticates "
                "clients, or listen on 127.0.0.1"
            )

    @property
    def is_multiprocess(self) -> bool:
        """Whether each replica has several serving processes."""
        return (self.processes or 1) > 1

    @property
    def ports(self) -> dict[str, tuple[str, int]]:
        """The (host, port) of each of one server's listeners, by job-file key."""
        listeners = {
            "listen": (self.host, self.port),
            "http": (self.http_host, self.http_port),
            "metrics": (self.metrics_host, self.metrics_port),
        }
        return {name: (host, port) for name, (host, port) in listeners.items() if port is not None}

    @property
    def client_ports(self) -> dict[str, tuple[str, int]]:
        """The fixed ports among `ports` to which clients send requests."""
        return {
            name: (host, port)
            for name, (host, port) in self.ports.items()
            if port and name != "metrics"
        }

    @property
    def job_ports(self) -> dict[str, tuple[str, int]]:
        """The (host, port) of the job's ports on which this server also answers, by job-file key."""
        listeners = {
            "listen": (self.host, self.job_port),
            "http": (self.http_host, self.job_http_port),
        }
        return {name: (host, port) for name, (host, port) in listeners.items() if port}

    @property
    def with_job_ports(self) -> Self:
        """A copy of a later replica's settings that also answers on those of the job's ports that are fixed."""
        return replace(
            self,
            job_port=self.port - self.port_offset if self.port else 0,
            job_http_port=self.http_port - self.port_offset if self.http_port else 0,
        )

    @property
    def with_free_ports(self) -> Self:
        """A copy of these settings that uses any free ports."""
        http_port = None if self.http_port is None else 0
        metrics_port = None if self.metrics_port is None else 0
        return replace(
            self,
            port=0,
            http_port=http_port,
            metrics_port=metrics_port,
            shares_port=False,
            job_port=0,
            job_http_port=0,
        )

    @property
    def replica_configs(self) -> tuple[Self, ...]:
        """The settings of each replica, on consecutive ports."""
        return tuple(map(self.for_replica, range(self.replicas)))

    def for_replica(self, number: int) -> Self:
        """Return the settings of one replica. A port that is 0 (any) or None (disabled) stays so."""
        return replace(
            self,
            port=self.port and self.port + number,
            http_port=self.http_port and self.http_port + number,
            metrics_port=self.metrics_port and self.metrics_port + number,
            port_offset=number,
        )
