"""`trilith serve` answers requests in a child process, which users notice only in the job's status."""

from __future__ import annotations

import os
import re
import signal
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from urllib.request import urlopen

import grpc
import psutil
import pytest
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as otlp
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2_grpc as otlp_grpc

from tests.certificates import Authority
from tests.conditions import until
from tests.e2e.jobs import write_job
from tests.e2e.processes import start
from tests.e2e.served_models import DEADLINE_S, is_ready
from tests.e2e.serving import serving
from tests.e2e.tiers import plan_on_base_model, train_base_model, write_weekly
from tests.ports import free_port
from tests.processes import is_running, wait_until_gone
from tests.web import Web
from trilith.base.clock import SystemClock
from trilith.base.rpc.tls import Tls
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.ps.store.records.serving_record import ModelSource
from trilith.serving.client import PredictClient
from trilith.serving.errors import ServerStartError
from trilith.serving.multiprocess.fork_client import ForkClient

__all__ = ["start"]

pytestmark = pytest.mark.system


def served(start, job):
    """Start the job, and return its process, an admin client and the serving address."""
    process = start("serve", job, "--plain")
    admin = AdminClient(process.wait_for(r"ps-admin reaches this job at (\S+)")[1])
    return process, admin, process.wait_for(r"serving small on (\S+:\d+)")[1]


def ready_replica(admin, other_than=None):
    def look():
        replicas = admin.status().replicas
        return next(
            (
                replica
                for replica in replicas
                if replica.ready and replica.serving_pid != other_than
            ),
            None,
        )

    until(look)
    return look()


def model_at(target):
    with PredictClient(target, timeout_s=DEADLINE_S) as client:
        return client.predict({"user_id": 1}, [{"item_id": 2}]).model


def descendant_pids(process):
    return [child.pid for child in psutil.Process(process.pid).children(recursive=True)]


@pytest.mark.slow
def test_child_process_has_priority_and_always_exits_with_the_job(start, tmp_path) -> None:
    listen, metrics = (f"127.0.0.1:{free_port()}" for _ in range(2))
    job = write_job(tmp_path, serve={"listen": listen, "metrics": metrics})
    for number in (signal.SIGKILL, signal.SIGTERM):  # the second job needs the ports of the first
        process, admin, _ = served(start, job)
        assert model_at(listen) == "small"
        with urlopen(f"http://{metrics}", timeout=DEADLINE_S) as page:
            assert re.search(
                r'requests_total{code="OK",method="Predict"} 1.0', page.read().decode()
            )
        with admin:
            child, family = ready_replica(admin).serving_pid, descendant_pids(process)
        assert child in family
        process.wait_for("end of stream")
        lower = min(19, os.getpriority(os.PRIO_PROCESS, child) + 5)
        assert os.getpriority(os.PRIO_PROCESS, process.pid) == lower
        process.end(number)  # reads standard error, which the family shares, to its end
        wait_until_gone(family)


def test_a_killed_child_is_replaced_on_its_port_with_the_promoted_model(start, tmp_path) -> None:
    write_weekly(tmp_path)
    train_base_model(tmp_path, 512)
    challenger = plan_on_base_model(tmp_path, job="challenger")
    with LocalRun(challenger, clock=SystemClock(), serve=False) as run:
        run.run()
    source = ModelSource("", (tmp_path / "live.yaml").read_text(), "live.yaml", str(tmp_path))
    process, admin, target = served(start, write_job(tmp_path, store={"url": "store"}))
    with admin:
        admin.add_model(source, 0.0, new_columns=False)
        until(lambda: is_ready(admin, "challenger"))
        admin.promote("challenger", max_behind_s=1e9)
        assert model_at(target) == "challenger"
        child = ready_replica(admin).serving_pid
        os.kill(child, signal.SIGKILL)
        child = ready_replica(admin, other_than=child).serving_pid
        assert model_at(target) == "challenger"
        admin.promote("small", max_behind_s=1e9)
        admin.remove_model("challenger")
        assert model_at(target) == "small"
    assert process.end(signal.SIGTERM)[0] == 0
    assert not is_running(child)


@pytest.fixture
def collector():
    """Run an OpenTelemetry collector. Yield its URL and the names of the spans that it receives."""
    names = []

    class Collector(otlp_grpc.TraceServiceServicer):
        def Export(self, request, _context):  # noqa: N802
            scopes = (
                scope for resource in request.resource_spans for scope in resource.scope_spans
            )
            names.extend(span.name for scope in scopes for span in scope.spans)
            return otlp.ExportTraceServiceResponse()

    server = grpc.server(ThreadPoolExecutor(1))
    otlp_grpc.add_TraceServiceServicer_to_server(Collector(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"http://127.0.0.1:{port}", names
    server.stop(None).wait()


def install_certificate(folder, name):
    """Install a certificate of a new authority, and return the authority's file.

    The files keep their size and time, so only a forced reload notices the change.
    """
    authority = Authority(folder, name)
    for file in authority.sign("new"):
        installed = file.with_stem("server")
        installed.write_bytes(file.read_bytes().ljust(4_096, b"\n"))
        os.utime(installed, ns=(0, 0))
    return authority.cert


@pytest.mark.slow
def test_the_child_recommends_over_tls_reloads_on_sighup_and_exports_traces(
    start, tmp_path, collector, monkeypatch
) -> None:
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "600000")  # spans are exported only at exit
    (endpoint, spans), http = collector, f"127.0.0.1:{free_port()}"
    serve = {
        "listen": "127.0.0.1:0",
        "http": http,
        "tls": {"cert": "server.pem", "key": "server.key"},
        "recommend": {"item": "item"},
    }
    first = install_certificate(tmp_path, "first")
    job = write_job(tmp_path, serve=serve, tracing={"endpoint": endpoint, "share": 1})
    process, admin, target = served(start, job)
    with admin:
        assert ready_replica(admin).serving_pid in descendant_pids(process)

    def over_grpc(ca):
        with PredictClient(target, timeout_s=DEADLINE_S, tls=Tls(ca=ca)) as client:
            return client.recommend({"user_id": 1}, k=3).items

    def over_http(ca):
        web = Web(f"https://{http}", ssl.create_default_context(cafile=ca))
        return web.ask("/v1/recommend", {"context": {"user_id": 1}, "k": 3}).body["items"]

    def is_trusted_by(ca):
        try:
            return len(over_http(ca)) == 3
        except ssl.SSLCertVerificationError:
            return False

    until(lambda: len(over_grpc(first)) == 3, "the child has the items")
    second = install_certificate(tmp_path, "second")
    assert (is_trusted_by(first), is_trusted_by(second)) == (True, False)
    os.kill(process.pid, signal.SIGHUP)
    until(lambda: is_trusted_by(second), "the child has reloaded its certificate")
    assert len(over_grpc(second)) == 3
    assert process.end(signal.SIGTERM)[0] == 0
    assert "trilith.serving.v1.Predict/Recommend" in spans


def test_threads_serve_if_the_child_cannot_start(tmp_path, monkeypatch, caplog) -> None:
    def fail(*_):
        raise ServerStartError("no more processes")

    monkeypatch.setattr(ForkClient, "fork", fail)
    plan = resolve_plan(load_job(write_job(tmp_path)))
    with serving(replace(plan, serve=replace(plan.serve, in_child=True))) as run:
        assert model_at(run.addresses) == "small"
        replica = ready_replica(run.target, other_than=0)
    assert replica.serving_pid is None
    assert "no more processes" in replica.why_in_threads
    assert replica.why_in_threads in caplog.text


def severe_kinds(admin):
    return {problem.kind for problem in admin.status().problems if problem.level == "bad"}


def listening_descendants(process, port):
    listening = []
    for member in psutil.Process(process.pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):  # a compiler, for example, may exit at any time
            sockets = member.net_connections()
            if any(each.laddr.port == port and each.status == "LISTEN" for each in sockets):
                listening.append(member)
    return listening


@pytest.mark.parametrize("processes", [None, 2])
def test_a_stopped_serving_process_makes_the_job_unhealthy_until_it_continues(
    start, tmp_path, processes
) -> None:
    port = free_port()
    serve = {"listen": f"127.0.0.1:{port}", "processes": processes}
    process, admin, target = served(start, write_job(tmp_path, serve=serve))
    assert model_at(target) == "small"
    stopped = []

    def is_stop_reported():
        # One of several processes is replaced two seconds after its stop is noticed, which a slow poll can miss.
        if not any(is_running(child.pid) for child in stopped):
            for child in listening_descendants(process, port)[:1]:
                child.suspend()
                stopped.append(child)
        texts = [problem.text for problem in admin.status().problems if problem.level == "bad"]
        return any(f"Serving process {child.pid} " in text for child in stopped for text in texts)

    with admin:
        try:
            until(is_stop_reported, "the stop is reported")
        finally:
            for child in stopped:
                with suppress(psutil.NoSuchProcess):  # it may have been replaced
                    child.resume()
        until(lambda: not severe_kinds(admin), "the job recovers")


def test_a_job_that_quarantines_its_live_records_is_unhealthy(start, tmp_path) -> None:
    log = tmp_path / "log.csv"
    log.write_text("user_id,item_id,click\n1,2,1\n1,3,0\n")
    source = {"format": "csv", "path": "log.csv", "follow": True}
    _, admin, _ = served(start, write_job(tmp_path, source=source, label={"column": "click"}))
    with admin:
        until(lambda: admin.status().examples == 2)
        with log.open("a") as lines:
            lines.write("1,2,maybe\n" * 6)
        until(lambda: "quarantine" in severe_kinds(admin), "the records are reported")
        with log.open("a") as lines:
            lines.write("1,2,1\n1,3,0\n" * 6)
        until(lambda: not severe_kinds(admin), "the job recovers")
