"""What all tests share: their environment, their tiers, the settings of property tests, and a Ray cluster."""

from __future__ import annotations

import gc
import os
import sys
from contextlib import nullcontext
from functools import cache
from typing import TYPE_CHECKING, Any

import pytest
import typer.testing
from hypothesis import HealthCheck, settings

from tests.home import use_temporary_home
from tests.pairwise import redundant_cases
from tests.ports import refusing_address
from tests.ray_cluster import cluster, end_jobs, shared_folder
from tests.sessions import SEPARATE
from tests.skips import fail_if_skipped
from tests.small_pages import disable_huge_pages
from tests.unit_tier import guarded, is_unit_test
from tests.unsynced import disable_fsync

if TYPE_CHECKING:
    from collections.abc import Iterator

__all__ = ["cluster", "shared_folder"]

# These tests need libraries that are installed apart. They run only if they are named, as tests/run.py does.
collect_ignore = [path.removeprefix("tests/") for paths in SEPARATE.values() for path in paths]

# A property test depends neither on how fast the machine is nor on luck: its examples are the same in every
# run. `make faults` draws others each time, and all of them; other runs have a sixth.
ALL = "TRILITH_FAULTS" in os.environ
SHARE = 6
LEAST_EXAMPLES = 8
settings.register_profile(
    "trilith",
    deadline=None,
    derandomize=not ALL,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("trilith")

# As the trilith command has it, before anything loads numpy: layers are small, and threads of BLAS that wait for each other
# take ten times as long on a busy machine.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

# Tests reach what they start themselves: no client of an object store asks the cloud's metadata service for credentials, and one
# that was given no server finds nobody.
os.environ.update(AWS_EC2_METADATA_DISABLED="true", NO_GCE_CHECK="true")
os.environ["AWS_ENDPOINT_URL"] = f"http://{refusing_address()}"

use_temporary_home()
disable_fsync()
disable_huge_pages()

# Tests that want a report say where.
os.environ["TRILITH_NO_REPORT"] = "1"

# Results must not depend on the CPU that runs the tests. The tests of bfloat16 turn it on themselves.
os.environ.setdefault("TRILITH_BFLOAT16", "slow")

# A runner that spreads tests over processes tells them how wide its own terminal is.
os.environ.pop("COLUMNS", None)

# CliRunner would build all commands from their annotations at each call, which takes longer than most commands.
typer.testing._get_command = cache(typer.testing._get_command)

# By default, the garbage collector runs after every 700 new objects, and takes about 4% of the tests' time.
gc.set_threshold(20_000)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Iterator[None]:
    """Guard the fixtures of a unit test. An autouse fixture would miss those of a wider scope."""
    with guarded() if is_unit_test(item) else nullcontext():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    with guarded() if is_unit_test(item) else nullcontext():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Iterator[None]:
    return fail_if_skipped((yield))


_HAS_FAILED = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    report = fail_if_skipped((yield))
    item.stash[_HAS_FAILED] = item.stash.get(_HAS_FAILED, False) or report.failed
    return report


@pytest.fixture(autouse=True)
def _end_jobs_of_a_failed_test(request: pytest.FixtureRequest) -> Iterator[None]:
    """Clear the shared Ray cluster after a failure, once the test's own commands have been ended."""
    used = request.getfixturevalue("cluster") if "shared_folder" in request.fixturenames else None
    yield
    if used is not None and request.node.stash.get(_HAS_FAILED, False):
        end_jobs(used)


@pytest.fixture(autouse=True)
def _forget_s3_clients() -> None:
    """fsspec caches clients by their arguments, but each test's server and credentials come from the environment."""
    if "s3fs" in sys.modules:
        sys.modules["s3fs"].S3FileSystem.clear_instance_cache()


@pytest.hookimpl(tryfirst=True)  # before tests are selected by their markers
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Add the markers that follow from others, put the tests on Ray first, and leave the extra cases to `make faults`."""
    for item in items:
        if "shared_folder" in item.fixturenames:  # which the Ray cluster needs
            item.add_marker("ray")
        if any(item.get_closest_marker(name) for name in ("ray", "slow")):
            item.add_marker("system")
    items.sort(key=lambda item: not item.get_closest_marker("ray"))
    if not ALL:
        _deselect(config, items, [item for item in items if item.get_closest_marker("more")])
        _deselect(config, items, redundant_cases(items))
        for test in {getattr(item.obj, "__func__", item.obj) for item in items}:
            _reduce_max_examples(test)


def _deselect(config: pytest.Config, items: list[pytest.Item], unwanted: list[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=unwanted)
    dropped = set(unwanted)
    items[:] = [item for item in items if item not in dropped]


def _reduce_max_examples(test: Any) -> None:
    """Have a property test draw fewer examples than it says."""
    given = getattr(test, "_hypothesis_internal_use_settings", None)
    if given is not None:
        examples = min(given.max_examples, max(given.max_examples // SHARE, LEAST_EXAMPLES))
        test._hypothesis_internal_use_settings = settings(given, max_examples=examples)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keep the garbage collector from scanning the imported modules and the tests, which live until the process exits."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()
        gc.collect()
        gc.freeze()
