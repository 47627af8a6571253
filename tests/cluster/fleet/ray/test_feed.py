"""The feed that `trilith init --online` writes, on two shards and two replicas."""

from __future__ import annotations

import re
import signal

import pytest

from tests.conditions import until
from tests.e2e.processes import start
from tests.e2e.retrieval.test_served_feed import EVENTS, ITEMS, Site, init_from_items
from tests.ports import free_port

__all__ = ["start"]


@pytest.mark.slow
def test_replicas_share_clicks_and_pagination_state(cluster, tmp_path, start):
    job = init_from_items(tmp_path)
    job.write_text(re.sub(r"(?<=127.0.0.1:)8\d+", lambda _: str(free_port()), job.read_text()))
    server = start(
        "serve",
        job,
        "--cluster",
        cluster.address,
        "--shards=2",
        "--replicas=2",
        "--plain",
        deadline_s=400,
    )
    main_site, other = sites = [
        *map(Site, server.wait_for(r"serving HTTP at (\S+), (\S+)").groups())
    ]
    for site in sites:
        site.wait_for_items(len(ITEMS))
    first = main_site.slate("ada", 15)
    assert sorted(
        first["items"] + other.slate("ada", 15, page=first["next_page"])["items"]
    ) == sorted(ITEMS)
    other.click(first, first["items"][0])
    main_site.post(EVENTS, [{"item": "new"}, {"user": "ada", "item": first["items"][1]}])
    left = {*ITEMS, "new"} - {*first["items"][:2]}
    until(lambda: all({*site.eligible_items("ada")} == left for site in sites), "the events count")
    code, _, rest = server.end(signal.SIGTERM)
    assert code == 0, rest
