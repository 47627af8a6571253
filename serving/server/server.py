"""The Predict server for gRPC and HTTP, with health checks, reflection, metrics and graceful shutdown."""

from __future__ import annotations

import logging
import threading
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.rpc.grpc_server import GrpcServer, GrpcSettings
from trilith.base.rpc.listening import PortUnavailableError
from trilith.model.models.pytorch.runtimes import serving_from
from trilith.serving.config import RecommendSettings, ServingConfig
from trilith.serving.errors import PartAwayError, PartBusyError, ServerStartError
from trilith.serving.server.handlers import ModelHandlers
from trilith.serving.server.impressions import ImpressionLog
from trilith.serving.server.job_port import JobPortListener, Listeners
from trilith.serving.server.metrics import ServingMetrics, serve_metrics
from trilith.serving.server.model_server import ModelServer
from trilith.serving.server.router import ModelRouter
from trilith.serving.server.service import SERVICE, PredictService, ReceiptsService

if TYPE_CHECKING:
    from collections.abc import Iterable

    import grpc

    from trilith.base.clock import Clock
    from trilith.base.rpc.http_server import HttpServer
    from trilith.base.rpc.tokens import TokenChecker
    from trilith.base.rpc.web_server import WebServer
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.server.handlers import ComputeLock
    from trilith.serving.server.impressions import ImpressionSink
    from trilith.serving.server.request_counts import RequestCounts
    from trilith.serving.server.traffic_split import TrafficSplit

logger = logging.getLogger(__name__)


class PredictServer(ModelServer):
    """An in-process Predict server, which is healthy once its replica is ready.

    `router` handles the same requests without gRPC. Start and stop the server from a single thread.
    """

    def __init__(
        self,
        predictor: Predictor,
        clock: Clock,
        config: ServingConfig | None = None,
        impressions: ImpressionSink | None = None,
        *,
        is_warmed_up: bool = False,
    ) -> None:
        """Create the server. Shown items are logged to `impressions`, if given.

        is_warmed_up: Whether to skip the warm-up, as in a process forked from a warmed-up one.
        """
        super().__init__(config or ServingConfig())
        self.metrics = ServingMetrics(predictor.replica)
        self._predictor = predictor
        self._is_warmed_up = is_warmed_up
        self._is_prepared = False  # warm_up() has succeeded
        self._stopped = threading.Event()
        self._page: WebServer | None = None  # the metrics endpoint
        self._impressions = (
            None
            if impressions is None
            else ImpressionLog(impressions, self.metrics, clock, self.config.gather_s)
        )
        self._clock = clock
        self._while_serving = ExitStack()

        self._own_handlers = self._build_handlers(predictor, lock=None, model_settings=None)
        self.router = ModelRouter(
            self._own_handlers, self.config.split_columns, predictor.spec.missing
        )

        self._server = self._grpc_server(self.config.port)
        self._http = None if self.config.http_port is None else self._http_server()
        self._listeners = Listeners(self._server, self._http)
        self._job_port = (
            JobPortListener(self.config, self._job_port_servers) if self.config.job_ports else None
        )

    @property
    def http_port(self) -> int | None:
        """The HTTP port, or None if HTTP is disabled or the server has not started."""
        return None if self._http is None else self._http.port

    @property
    def metrics_port(self) -> int | None:
        """The port of the metrics endpoint, or None if it is disabled."""
        return None if self._page is None else self._page.port

    def request_counts(self) -> RequestCounts:
        return self.metrics.request_counts()

    def predictions_by_model(self) -> dict[str, int]:
        return self.metrics.predictions_by_model()

    def start(self) -> None:
        """Start listening. Raises ServerStartError if an address or the certificate is unusable."""
        config = self.config
        shares_port = self.config.shares_port
        if config.metrics_port is not None:
            self._page = serve_metrics(
                config.metrics_host,
                config.metrics_port,
                self.metrics.registry,
                shares_port=shares_port,
                tokens=config.tokens,
                tls=config.tls,
            )

        if self._is_prepared and not self._stopping:
            self._listeners.mark_ready()  # first, so that no health check finds a shared port starting
        super().start()
        if self._http is not None:
            try:
                self._http.start(config.http_host, config.http_port or 0, shares_port=shares_port)
            except PortUnavailableError as error:
                raise ServerStartError(f"the HTTP address {error}") from error

        self._while_serving.enter_context(serving_from(config.graph_store))
        if self._is_prepared:
            self.mark_ready()
        self._predictor.weights.when_ready(self._on_replica_ready)

    def mark_ready(self) -> None:
        if self._stopping:
            return
        self._listeners.mark_ready()
        if self._job_port is not None:
            self._job_port.start()

    def mark_not_ready(self) -> None:
        """Report NOT_SERVING but keep serving. A shared port stays healthy while another replica is ready there."""
        if self._stopping:
            return
        self._stopping = True
        shared = self.config.client_ports.values() if self.config.shares_port else ()
        self._listeners.leave(shared, self._stopped)
        if self._job_port is not None:
            self._job_port.leave()

    def warm_up(self) -> None:
        """Warm up before start(), so that even the first request is fast. Raises like prepare()."""
        self._own_handlers.warm_up_model(once=self._is_warmed_up)
        self._own_handlers.start(wait=True)
        self._is_warmed_up = True
        self._is_prepared = True

    def wait_current(self, timeout_s: float) -> bool:
        """Wait until responses reflect the model version that the replica has now. Return False on timeout."""
        return self.router.wait_current(timeout_s)

    def prepare(self, predictor: Predictor, own: RecommendSettings | None = None) -> ModelHandlers:
        """Warm up another model, and return its handlers for serve(). `own` is its serve.recommend.

        Its replica must be ready, unless it is the server's own. Raises the same errors as Predictor.predict().
        """
        handlers = self._build_handlers(predictor, self._own_handlers.compute_lock, own)
        if own is not None and handlers.recommender is not None:
            handlers.recommender.add_availability_rule(own)
        if predictor.replica is self._predictor.replica and not predictor.replica.ready:
            predictor.replica.when_ready(handlers.start)  # the server's own warm-up covers it
            return handlers
        handlers.warm_up_model()
        handlers.start(wait=True)
        return handlers

    def serve(self, others: Iterable[ModelHandlers], split: TrafficSplit) -> None:
        """Replace the models served besides the server's own, starting with the next request.

        Each request is handled by exactly one model. Calls must not overlap.
        """
        others = list(others)
        self.router.serve(others, split)
        replicas = {model.name: model.replica for model in (self._own_handlers, *others)}
        self.metrics.live = replicas[split.live]

    def release(self, model: ModelHandlers) -> None:
        """Stop the background work of a prepared model that is not served. Its requests in flight still complete."""
        model.close()

    def stop(self, grace_s: float | None = None) -> bool:
        grace_s = self.config.grace_s if grace_s is None else grace_s
        self._while_serving.close()
        self._stopping = True
        self._stopped.set()
        if self._job_port is not None:
            self._job_port.begin_stop(grace_s)
        finished = self._listeners.stop(grace_s)
        if self._job_port is not None:
            finished &= self._job_port.wait_stopped()

        self.router.close()
        if self._impressions is not None:
            self._impressions.close()
        if self._page is not None:
            self._page.close()
            self._page = None
        return finished

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the server has stopped. Return False on timeout."""
        return self._server.wait(timeout_s)

    def _register_services(self, server: grpc.Server) -> None:
        PredictService(self.router).register(server)
        ReceiptsService(self._impressions, self.config.tokens).register(server)

    def _grpc_server(self, port: int, tokens: TokenChecker | None = None) -> GrpcServer:
        config = self.config
        settings = GrpcSettings(
            config.host,
            port,
            config.threads,
            max_calls=config.max_concurrent_requests,
            max_message_bytes=config.max_message_bytes,
            tls=config.tls,
            tokens=config.tokens,
            bounds_wait=True,
            shares_port=config.shares_port,
        )
        rejected = self.metrics.observe_rejection
        return GrpcServer(
            SERVICE, settings, self._register_services, rejected=rejected, tokens=tokens
        )

    def _job_port_servers(self) -> Listeners:
        config = self.config
        tokens = self._server.tokens
        return Listeners(
            grpc=self._grpc_server(config.job_port, tokens) if config.job_port else None,
            http=self._http_server() if config.job_http_port else None,
        )

    def _http_server(self) -> HttpServer:
        # Imported lazily, because aiohttp takes 0.1 s to load.
        from trilith.base.rpc.http_server import HttpServer
        from trilith.serving.server.http_api import build_http_service

        config = self.config
        rejected = self.metrics.observe_rejection
        services = [build_http_service(self.router, config, self._server.tokens, rejected)]
        if config.beside_http is not None:
            services.append(config.beside_http(config))
        return HttpServer(services, SystemClock(), config.tls)

    def _build_handlers(
        self,
        predictor: Predictor,
        lock: ComputeLock | None,
        model_settings: RecommendSettings | None,
    ) -> ModelHandlers:
        """Return a model's handlers. `model_settings` is serve.recommend of another job that trains the model."""
        default = RecommendSettings(predictor.spec.recommended or "")
        # The server's settings apply, except for those of the search that the model's own job sets.
        recommend = self.config.recommend or default
        if model_settings is not None:
            if model_settings.shortlist != default.shortlist:
                recommend = replace(recommend, shortlist=model_settings.shortlist)
            if model_settings.exact_up_to != default.exact_up_to:
                recommend = replace(recommend, exact_up_to=model_settings.exact_up_to)

        return ModelHandlers(
            predictor,
            self.metrics,
            self._clock,
            self.config.max_candidates,
            self.config.max_ids,
            self.config.parallel_predictions,
            impressions=self._impressions,
            lock=lock,
            recommend=recommend,
            random_share=self.config.random_share,
            lookup=self.config.lookup,
        )

    def _on_replica_ready(self) -> None:
        """Warm up the model and report SERVING. Called when the replica becomes ready."""
        if self._stopping:
            return
        try:
            self._own_handlers.warm_up_model(once=self._is_warmed_up)
        except PartAwayError, PartBusyError:
            raise  # a part has just failed; the WeightSource will call this again
        except Exception:
            logger.exception("the model on %s failed to warm up; not serving", self.target)
            return
        self._own_handlers.start()
        self.mark_ready()
