"""The section of a job file about servers of predictions: serve. It changes nothing of what is learned."""

from collections.abc import Callable
from dataclasses import replace
from typing import Annotated, Any, Self

from trilith.base.rpc.addresses import is_loopback
from trilith.base.rpc.http_calls import IDLE_S
from trilith.base.rpc.service_keys import ServiceTls, ServiceTokens, tls_key, tokens_key
from trilith.base.rpc.tracing import TracingSection
from trilith.base.section import Address, Duration, Text, at_most, key, section
from trilith.serving.errors import ConfigError

_PORTS = range(65_536)


@section
class ImpressionSettings:
    """What was shown, with its features as the model used them, goes to a stream of the events service, or with
    `join.kafka` to a topic.
    """

    schema_name = "ImpressionsSection"

    stream: Text = key("The stream that gets it.", "impressions", default="impressions")
    sample: float = key(
        "Share of the requests, by a hash of their ids: all servers choose the same.",
        0.1,
        gt=0,
        le=1,
        default=1.0,
    )
    item: Text | None = key(
        "Column that identifies a candidate, by which actions name it. null: its place in the "
        "request, from 0 on.",
        "item_id",
        default=None,
    )
    top: int | None = key(
        "How many of the best candidates users get to see. null: all of a request.",
        10,
        ge=1,
        le=1_000_000,
        default=None,
    )


@section
class RecommendSettings:
    """Servers find the best of all items that the model has learned from."""

    schema_name = "RecommendSection"

    item: Text = key("The categorical feature whose ids are the items.", "article")
    shortlist: int | None = key(
        "How many items the whole model orders, of the best by what factorises; at least twice as many as are asked for. null: "
        "500; with `statistics`, whose pairs do not factorise, 2,000.",
        1_000,
        ge=1,
        le=1_000_000,
        default=None,
    )
    exact_up_to: int | None = key(
        "Items up to which all are scored for the shortlist. Beyond, an approximate search finds it, with the extra `search`. "
        "null: always all.",
        500_000,
        ge=1,
        le=1_000_000_000,
        default=2_000_000,
    )


@section
class ServingConfig:
    """How `trilith serve` answers Predict calls, and how often replicas get what was learned."""

    schema_name = "ServeSection"
    # Of one server; job has them from `listen`, `http` and `metrics`. Port 0: any free one; None: there is no such server.
    host: str = "127.0.0.1"
    port: int = 0
    http_host: str = "127.0.0.1"
    http_port: int | None = None
    metrics_host: str = "127.0.0.1"
    metrics_port: int | None = None
    # How many calls compute at once: more than one pays only if large requests spend their time outside the interpreter.
    parallel_predictions: int = 1
    # Makes a base.rpc.http_calls.HttpService that answers on the port of HTTP as well, of this configuration.
    beside_http: Callable[[Any], Any] | None = None
    # Whether other processes may listen there too.
    shares_port: bool = False
    # What several processes begin with (base.rpc.tracing).
    tracing: TracingSection | None = None

    replicas: int = key(
        "Servers, each with all weights and a port of its own. With `parts`: of each part.",
        2,
        ge=1,
        le=64,
        default=1,
    )
    parts: int = key(
        "Parts that the rows are divided into, for models larger than a machine. Each server holds one, and "
        "reads other rows from those that hold them. Clients ask any server.",
        4,
        ge=1,
        le=64,
        default=1,
    )
    listen: Address = key(
        "HOST:PORT of the first replica; the others take the ports after it. Port 0: any free "
        "ones. 0.0.0.0 lets other machines in, which needs `tokens`, `tls.client_ca` or `anonymous`.",
        "0.0.0.0:8500",
        default="127.0.0.1:8500",
    )
    http: Address | None = key(
        "HOST:PORT for the same in HTTP and JSON, for feedback, and for /healthz and /readyz; further replicas take the ports "
        "after it. Limits, tokens and TLS are those of `listen`. null: gRPC alone.",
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
        "Wall time between two epochs: how often replicas get what was learned. With more than 16 shards, it is at "
        "least shards / 64 seconds.",
        "50ms",
        name="sync_interval",
        default=0.25,
    )
    threads: int = key("Calls that a replica runs at once.", 8, ge=1, le=1_024, default=4)
    processes: int = key(
        "Processes that answer at each replica, on its port. They share one copy of the rows. threads "
        "and limits are those of each. Linux only.",
        4,
        ge=1,
        le=256,
        default=1,
    )
    max_candidates: int = key(
        "Candidates of a request. One with more is refused.",
        2_000,
        ge=1,
        le=1_000_000,
        default=10_000,
    )
    max_ids: int = key(
        "Ids that the features of a request may have over all its candidates. A list in the "
        "context counts once for each candidate, and so does a cross with it. A request with more is refused; "
        "a million take about 0.1 s and 35 MB.",
        1_000_000,
        ge=1,
        le=1_000_000_000,
        default=4_000_000,
    )
    max_message_bytes: int = key(
        "Bytes of a request. A larger one is refused.",
        16_777_216,
        ge=1,
        lt=1 << 31,
        default=4 << 20,
    )
    max_concurrent_requests: int = key(
        "Calls that may run or wait at a replica. Those beyond are refused at once.",
        200,
        ge=1,
        le=1_000_000,
        default=1_000,
    )
    notice_s: Annotated[Duration, at_most("1h")] = key(
        "How long a server goes on answering after SIGTERM, while it says that it is not ready: callers turn to others meanwhile.",
        "5s",
        name="notice",
        default=0.5,
    )
    grace_s: Annotated[Duration, at_most("1h")] = key(
        "How long a stop waits for calls under way.", "10s", name="grace", default=5.0
    )
    metrics: Address | None = key(
        "HOST:PORT for Prometheus to scrape; further replicas take the ports after it. null: "
        "no metrics.",
        "127.0.0.1:9100",
        default=None,
    )
    tls: ServiceTls = tls_key()
    tokens: ServiceTokens = tokens_key()
    anonymous: bool = key(
        "Answer other machines without a token or a certificate, as behind a proxy that checks callers.",
        True,
        default=False,
    )
    uncertainty: bool = key(
        "Whether replicas keep how much is known of each id, so that requests can explore by Thompson "
        "sampling or confidence bounds. Takes about 30 bytes an id.",
        True,
        default=False,
    )
    impressions: ImpressionSettings | None = key(
        "Write what was shown to a stream; needs the section events. null: it is not written.",
        {"item": "item_id"},
        default=None,
    )
    recommend: RecommendSettings | None = key(
        "Answer Recommend as well. null: requests bring their candidates.",
        {"item": "article"},
        default=None,
    )
    modules: tuple[Text, ...] = key(
        "PyTorch modules and encoders of texts that models of other jobs may run on these servers, beside this job's own. They are "
        "looked for beside this file.",
        ["next_ranker:Ranker"],
        default=(),
    )

    def __post_init__(self) -> None:
        for name in (
            "threads",
            "parallel_predictions",
            "max_candidates",
            "max_ids",
            "max_message_bytes",
            "max_concurrent_requests",
            "processes",
        ):
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} is {getattr(self, name)}; it must be at least 1")
        for name in ("port", "http_port", "metrics_port"):
            port = getattr(self, name)
            if port is not None and port not in _PORTS:
                raise ConfigError(f"{name} is {port}; it must be 0 (any) to 65535")
        if not self.grace_s >= 0:
            raise ConfigError(f"grace_s is {self.grace_s}; it must be 0 or more")
        if not self.http_idle_timeout_s > 0:
            raise ConfigError("http_idle_timeout is 0; set it above 0, or leave it out")
        if not self.host:
            raise ConfigError(
                "host is empty; use 127.0.0.1, or 0.0.0.0 to be reached from other machines"
            )
        identifies = self.tokens or (self.tls is not None and self.tls.ca is not None)
        hosts = (self.host, *([] if self.http_port is None else [self.http_host]))
        reached = next((host for host in hosts if not is_loopback(host)), None)
        if not identifies and not self.anonymous and reached is not None:
            raise ConfigError(
                f"on {reached} other machines reach this server, and anybody there may ask it: add tokens, or "
                "client_ca to tls; or set anonymous, if something else checks callers; or listen on 127.0.0.1"
            )

    @property
    def ports(self) -> dict[str, tuple[str, int]]:
        """Where one server listens: host and port, by the key that says so."""
        found = {
            "listen": (self.host, self.port),
            "http": (self.http_host, self.http_port),
            "metrics": (self.metrics_host, self.metrics_port),
        }
        return {name: (host, port) for name, (host, port) in found.items() if port is not None}

    @property
    def on_any_ports(self) -> Self:
        """The same servers, on any free ports."""
        http_port, metrics_port = (one and 0 for one in (self.http_port, self.metrics_port))
        return replace(
            self, port=0, http_port=http_port, metrics_port=metrics_port, shares_port=False
        )

    @property
    def servers(self) -> tuple[Self, ...]:
        """The settings of each replica, on consecutive ports."""
        return tuple(
            replace(
                self,
                port=self.port and self.port + number,
                http_port=self.http_port and self.http_port + number,
                metrics_port=self.metrics_port and self.metrics_port + number,
            )
            for number in range(self.replicas)
        )
