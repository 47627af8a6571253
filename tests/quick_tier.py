"""The tests of `make test`, which follow the main job from a stream to a served prediction. tests/run.py loads this plugin.

`make test-system` runs every test that is not listed here, except those of `make test-slow` and `make faults`. List a test
only if it checks a step of the main job in seconds, with the packages of the `test` extra. It should need few new kernels, because a
fresh clone compiles them. That rules out tests which fork from tests/faults/nursery.py.
"""

from __future__ import annotations

import pytest

from tests.changed.repository import file_of
from tests.changed.usage_map import UsageMap

# Files, test functions or single cases, relative to tests/. They start in this order, so one process compiles the kernels of the
# README's example while the other runs the tests that need few kernels.
STEPS = {
    "run the README's example": (
        "cli/test_documented.py::test_examples_on_each_doc_page_run[README.md]",
    ),
    "read a stream": (
        "ingest/sources/test_delimited.py",
        "ingest/log/test_log.py",
        "worker/stream/test_batching.py",
        "worker/test_quarantine.py",
    ),
    "join impressions with actions": (
        "ingest/joiner/test_joiner.py",
        "ingest/joiner/test_watermark.py",
    ),
    "filter and expire IDs": ("ps/test_admission.py", "ps/test_expire.py", "ps/test_table.py"),
    "train on shards": (
        "ps/test_shard.py",
        "ps/test_client.py",
        "ps/net/test_messages.py",
        "properties/test_optimizers_equal_their_papers.py",
        "properties/test_shard_count_invariance.py",
        "cluster/fleet/local/test_run.py::test_counting_model_weights_equal_the_occurrences_of_each_id",
        "cluster/fleet/local/test_run.py::test_several_workers_train_on_every_example_once",
    ),
    "use the commands": (
        "job/test_job_errors.py",
        "cli/test_cli.py::test_train_writes_its_metrics",
        "cli/test_cli.py::test_invalid_job_file_exits_with_code_2",
        "cli/test_cli.py::test_training_resumes_from_its_store",
        "cli/admin/test_cli_store.py",
    ),
    "survive faults, in simulation": (
        "simulation/test_simulation.py::test_no_seed_violates_an_invariant[0]",
        "simulation/test_simulation.py::test_injected_bug_is_detected[finished]",
    ),
    "checkpoint and restore": (
        "ps/store/test_writer.py",
        "ps/store/test_catalog.py",
        "ps/store/test_restore.py",
        "cluster/fleet/local/test_resume.py::test_repeatedly_resumed_run_matches_an_uninterrupted_run[fm, four shards, expiring, rare fids]",
    ),
    "sync replicas": (
        "ps/test_shard_blocks.py",
        "ps/block/test_codec.py",
        "ps/block/test_log.py",
        "serving/replica/test_replica.py",
        "serving/replica/test_follower.py",
        "e2e/operations/test_deletions_reach_every_reader.py",
    ),
    "serve over gRPC and HTTP, and learn from the feedback": (
        "serving/server/test_service.py",
        "serving/server/test_http.py::test_http_and_grpc_return_the_same_probabilities",
        "serving/server/test_http.py::test_invalid_request_gets_the_same_error_as_over_grpc",
        "e2e/closed_loop/test_closed_loop.py::test_model_learns_from_its_own_impressions",
    ),
    "use a Model": (
        "api/test_model.py::test_held_out_predictions_beat_the_base_rate",
        "api/test_model.py::test_fit_resets_the_model_and_partial_fit_continues",
        "api/test_model.py::test_invalid_rows_are_counted_in_training_and_get_nan_in_prediction",
        "api/test_model.py::test_embeddings_have_the_original_ids",
        "api/test_saved_model.py::test_fit_and_a_job_give_the_same_digest_and_a_saved_model_resumes[expiry and admission]",
    ),
}
ENTRIES = tuple(f"tests/{entry}" for entries in STEPS.values() for entry in entries)
FILES = tuple(dict.fromkeys(entry.partition("::")[0] for entry in ENTRIES))


def entry_of(node_id: str) -> str | None:
    """Return the entry that selects a test, or None if the test belongs to another tier."""
    names = (node_id, node_id.partition("[")[0], node_id.partition("::")[0])
    return next((name for name in names if name in ENTRIES), None)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=("quick", "rest"), help="run the listed tests or all others")
    parser.addoption("--keep-order", action="store_true", help="do not run the longest files first")


@pytest.hookimpl(trylast=True)  # after conftest.py has sorted the tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    listed = [item for item in items if entry_of(item.nodeid)]
    rest = [item for item in items if not entry_of(item.nodeid)]
    listed.sort(key=lambda item: ENTRIES.index(entry_of(item.nodeid)))
    if not config.getoption("keep_order"):
        _sort_longest_files_first(rest)
    items[:], others = (listed, rest) if config.getoption("tier") == "quick" else (rest, listed)
    config.hook.pytest_deselected(items=others)


def _sort_longest_files_first(items: list[pytest.Item]) -> None:
    """Leave the short files for the end, so that no process ends up working alone."""
    seconds = UsageMap.load().seconds_by_file()
    items.sort(key=lambda item: -seconds[file_of(item.nodeid)])


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """Fail the quick tier if a test was skipped, or if an entry selected no test."""
    config = session.config
    if exitstatus or config.getoption("tier") != "quick" or hasattr(config, "workerinput"):
        return
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    passed = {entry_of(report.nodeid) for report in reporter.stats.get("passed", ())}
    problems = [f"{report.nodeid} was skipped" for report in reporter.stats.get("skipped", ())]
    problems += [f"{entry} selects no test that passed" for entry in ENTRIES if entry not in passed]
    if problems:
        advice = "FAILED: update tests/quick_tier.py or the test extra"
        reporter.write_line("\n".join(["", *problems, advice]), red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
