"""A closed loop on three hosts outlives its coordinator, Ray's head and one host: no request fails, and no event is trained twice.

TRILITH_OUTAGE_S sets how long each outage lasts. With pytest -s, the test prints its recovery times.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import sys
import time
from collections import Counter
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any

import psutil
import pytest

from tests.certificates import Authority
from tests.cluster.fleet.counting import Occurrences, counts, newest, write_job
from tests.conditions import until
from tests.deploy.containers import isolated_network, set_connected
from tests.faults.closed_loop import records
from tests.faults.cluster.hosts import Host, why_unavailable
from tests.faults.cluster.visitors import ITEMS
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from trilith.ps.store.manifest import Manifest

OUTAGE_S = float(os.environ.get("TRILITH_OUTAGE_S", "300"))
REDIS_PORT, ADMIN_PORT, EVENTS_PORT = 6390, 8700, 8600
POLL_S = 0.2
# A replica that is cut off takes along the impressions that it has not sent yet.
UNSENT_S = 2.0


class Site:
    """The head has capacity only for the coordinator. `stable` takes the events, and `flaky` will be cut off.

    Each of these two has a replica and a seat of the shard. Redis and the visitors run outside the cluster.
    """

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        token = secrets.token_hex(16)
        environment = {
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN": secrets.token_hex(16),
            "RAY_HEAD_IP": "192.0.2.3",
            "RAY_REDIS_ADDRESS": f"192.0.2.2:{REDIS_PORT}",
            "REDIS_PASSWORD": secrets.token_hex(16),
            "TOKEN": token,
        }
        self.outside, *self.cluster = (Host(folder, n, environment, stack) for n in range(2, 6))
        self.head, self.stable, self.flaky = self.cluster
        (self.stable.home / "trilith/resources.json").write_text('{"events": 1}')
        self._authority = Authority(folder)
        cert, key = self._authority.sign(
            "admin", addresses=tuple(host.address for host in self.cluster)
        )
        guarded = {"tokens": [{"env": "TOKEN"}]}
        self.file = write_job(
            folder,
            source={"format": "log", "path": "events/examples"},
            events={"listen": f"0.0.0.0:{EVENTS_PORT}", "path": "events", **guarded},
            join={"labels": {"click": {"window": "1s"}}, "lateness": "3s", "idle": "5s"},
            label={"column": "click"},
            serve={"listen": "0.0.0.0:8500", "impressions": {"item": "item_id"}, **guarded},
            admin={
                "listen": f"0.0.0.0:{ADMIN_PORT}",
                "tls": {"cert": str(cert), "key": str(key)},
                **guarded,
            },
            store={"url": "kept", "checkpoint_every": "1s"},
            cluster={
                "standbys": 1,
                "workers": 2,
                "replicas": 2,
                "standby_apart": "required",
                "replicas_apart": "required",
                "start_timeout": "5m",
                "hang_timeout": "5s",
                "resources": {"events": {"custom": {"events": 1}}},
            },
        )
        self.token = token

    def start(self) -> None:
        self.outside.start(
            f'redis-server --bind {self.outside.address} --port {REDIS_PORT} --save "" --requirepass "$REDIS_PASSWORD"',
            "redis.log",
        )
        until(lambda: "Ready to accept" in self.outside.output("redis.log"), "Redis")
        for host in self.cluster:
            self.start_ray(host)
        self.starter = self.trilith(self.head, f"serve {self.file} --plain")
        self.wait(lambda: len(self.serving(self.head)) == 2, "both replicas")
        admin = ",".join(f"{host.address}:{ADMIN_PORT}" for host in self.cluster)
        arguments = f"{admin} {self.stable.address}:{EVENTS_PORT} {self._authority.cert}"
        self.visitors = self.outside.start(
            f"{sys.executable} -m tests.faults.cluster.visitors {arguments} 2>visitors.log",
            "visits",
        )
        self.wait(lambda: any(self.folder.glob("kept/commits/*")), "the first checkpoint")
        self.wait_for_checkpoint()

    def start_ray(self, host: Host) -> None:
        if host is self.head:
            host.start_ray("head", "--num-cpus=1 --include-dashboard=false --no-monitor")
        else:
            host.start_ray("worker", f"--num-cpus={5 if host is self.stable else 4}")

    def trilith(self, host: Host, arguments: str, log: str = "serve.log") -> Any:
        command = f"{sys.executable} -m trilith {arguments} --cluster auto"
        return host.start(f". ~/trilith/ray.env; exec {command}", log)

    def serving(self, host: Host) -> list[str]:
        """Return the addresses of the replicas that the command on a host reported last."""
        lines = re.findall(r"^serving counts on (.*)", host.output("serve.log"), re.MULTILINE)
        return lines[-1].split(", ") if lines else []

    def processes(self, member: str) -> set[psutil.Process]:
        return {
            process for host in self.cluster for process in host.processes(f"ray::counts.{member}")
        }

    def replicas(self) -> set[psutil.Process]:
        """Return the two replicas. Ray renames a process during each call, so one look may miss them."""
        found: set[psutil.Process] = set()
        self.wait(lambda: found.update(self.processes("replica")) or len(found) == 2, "2 replicas")
        return found

    def head_log(self) -> str:
        logs = self.head.home.glob("ray/session_*[0-9]/logs/gcs_server*.out")
        return "".join(log.read_text() for log in logs)

    def visits(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.outside.output("visits").split("\n")[:-1]]

    def wait(self, holds: Callable[[], object], what: str) -> None:
        until(holds, what, POLL_S)

    def wait_for_checkpoint(self) -> None:
        """Wait for a checkpoint with more examples than have been joined by now: the whole loop works."""
        joined = len(records(self.file, "examples", ["item"]))
        self.wait(lambda: trained(newest(self.folder)) > joined, "a checkpoint of new examples")

    def print_logs(self) -> None:
        for log in sorted(self.folder.glob("pod-*/*.log")):
            if log.name not in {"ray.log", "redis.log"}:
                lines = [line for line in log.read_text().splitlines() if " examples " not in line]
                print(f"--- {log.parent.name}/{log.name}", *lines[-60:], sep="\n")


def trained(manifest: Manifest) -> int:
    return sum(manifest.positions.values())


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    if why := why_unavailable("redis-server"):
        pytest.skip(why)
    with isolated_network(), ExitStack() as stack:
        site = Site(tmp_path, stack)
        stack.callback(site.print_logs)
        site.start()
        yield site


def stop_the_coordinator(site: Site) -> None:
    """Workers replace a stopped coordinator within seconds, so each successor is stopped too."""
    replicas, stopped = site.replicas(), set()
    end_s = time.monotonic() + OUTAGE_S
    while time.monotonic() < end_s:
        for process in site.processes("coordinator") - stopped:
            with suppress(psutil.NoSuchProcess):
                process.suspend()
                stopped.add(process)
        time.sleep(POLL_S)
    assert stopped
    assert "the coordinator does not respond" in site.head.output("serve.log")
    for process in stopped:
        with suppress(psutil.NoSuchProcess):
            process.resume()
    began_s = time.monotonic()
    site.wait_for_checkpoint()
    print(f"a new checkpoint {time.monotonic() - began_s:.1f} s after the coordinator resumed")
    assert site.starter.poll() is None
    assert site.replicas() == replicas


def kill_the_head(site: Site) -> None:
    """The coordinator and the command that started the job die with the head. A command on another host watches on."""
    replicas = site.replicas()
    watcher = site.trilith(site.stable, f"serve {site.file} --plain")
    site.wait(lambda: site.serving(site.stable), "the second command")
    site.wait(lambda: site.head.processes("ray::counts.coordinator"), "the coordinator")
    site.head.kill()
    time.sleep(OUTAGE_S)
    began_s = time.monotonic()
    site.head.boot()
    site.start_ray(site.head)
    site.wait_for_checkpoint()
    print(f"a new checkpoint {time.monotonic() - began_s:.1f} s after `ray start --head`")
    site.wait(
        lambda: "the coordinator is responding again" in site.stable.output("serve.log"), "news"
    )
    assert watcher.poll() is None
    assert site.replicas() == replicas


def cut_off_a_host(site: Site) -> float:
    """Return when the host was cut off. Ray ends on it once it is reconnected, and is started again."""
    cut_s = time.time()
    set_connected(site.flaky.machine, is_connected=False)
    given_up = "Node is dead because"
    dead = site.head_log().count(given_up)
    site.wait(lambda: site.head_log().count(given_up) > dead, "Ray to give the host up")
    noticed_s = time.time() - cut_s
    site.wait_for_checkpoint()
    print(f"Ray gave the host up after {noticed_s:.1f} s")
    print(f"a new checkpoint {time.time() - cut_s:.1f} s after the host was cut off")
    assert noticed_s < 30.0, "Ray's default takes 65 s"
    time.sleep(max(0.0, cut_s + OUTAGE_S - time.time()))
    began_s = time.monotonic()
    set_connected(site.flaky.machine, is_connected=True)
    site.wait(lambda: not site.flaky.processes("raylet"), "Ray to end on the host")
    print(f"Ray ended on the host {time.monotonic() - began_s:.1f} s after it was reconnected")
    before, began_s = site.stable.output("serve.log"), time.monotonic()
    site.start_ray(site.flaky)

    def is_back() -> bool:
        news = site.stable.output("serve.log").removeprefix(before)
        return bool(re.search(r"replica-\d is up again", news))

    site.wait(is_back, "the replica on the host")
    print(f"its replica was up {time.monotonic() - began_s:.1f} s after `ray start`")
    site.wait_for_checkpoint()
    return cut_s


def stop_the_job(site: Site) -> None:
    """Ray 2.61's head crashes when the job's room is released after these outages. Follow docs/concepts/failures.md then."""

    def stop() -> int:
        return site.trilith(site.stable, f"stop {site.file}", "stop.log").wait(200)

    if stop() != 0:
        assert "restart it if it has exited" in site.stable.output("stop.log")
        assert "RemovePlacementGroupBundles batch" in site.head_log()
        print("Ray's head crashed during `trilith stop`")
        site.head.kill()
        site.head.boot()
        site.start_ray(site.head)
        assert stop() == 0 or "job counts is not running" in site.stable.output("stop.log")


@pytest.mark.more
@pytest.mark.system
@pytest.mark.timeout(3 * OUTAGE_S + 1_200)
def test_serving_outlives_the_coordinator_the_head_and_a_host(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop_the_coordinator(site)
    kill_the_head(site)
    cut_s = cut_off_a_host(site)

    (site.outside.home / "stop").touch()
    assert site.visitors.wait(200) == 0
    visits = site.visits()
    assert [visit for visit in visits if "error" in visit] == []
    print(
        f"{len(visits):,} requests, none failed; the slowest took {max(visit['took_s'] for visit in visits):.1f} s, "
        f"the oldest weights were {max(visit['staleness_s'] for visit in visits):.1f} s old; load {os.getloadavg()}"
    )

    def keys(stream: str) -> Counter[tuple[str, int]]:
        found = records(site.file, stream, ["request_id", "item"])
        return Counter((record["request_id"], record["item"]) for record in found)

    site.wait(
        lambda: any(visits[-1]["id"] == request_id for request_id, _ in keys("examples")),
        "the last visit",
    )
    site.wait(lambda: trained(newest(site.folder)) >= keys("examples").total(), "all examples")
    stop_the_job(site)

    # Each click is in its stream once, and each impression of an answered request is one example.
    assert Counter(request_id for request_id, _ in keys("actions").elements()) == Counter(
        v["id"] for v in visits
    )
    examples = keys("examples")
    assert set(examples.values()) == {1}
    of_request = Counter(request_id for request_id, _ in examples)
    unsent = [visit for visit in visits if of_request[visit["id"]] != ITEMS]
    print(f"{examples.total():,} examples; {len(unsent)} requests lost their impressions")
    assert [visit for visit in unsent if abs(visit["at_s"] - cut_s) > UNSENT_S] == []
    # The model counts what it trains on.
    monkeypatch.setenv("TOKEN", site.token)
    plan = JobText.read(site.file, spread=ProcessCounts(), serve=True).plan()
    manifest = newest(site.folder)
    assert trained(manifest) == examples.total()
    assert counts(site.folder, plan, manifest) == Occurrences(plan).up_to(manifest.positions)
