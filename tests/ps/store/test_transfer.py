"""A warm start copies what fits the new job, resets the rest, and says which is which."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from tests.ps.store.blocks_by_hand import make_block, table_delta
from tests.ps.store.folder import folder
from tests.ps.store.manifests import DESCRIPTION, chain, make_manifest
from tests.ps.store.models import DENSE, TABLES, Job, dense_of, rebased, rows_of, specs
from trilith.ps.block.block import Cursor, DenseDelta
from trilith.ps.block.merge import changed_row_bytes
from trilith.ps.dense import slices as dense_slices
from trilith.ps.optimizers import AdaGrad, Sgd
from trilith.ps.store.changes.compatibility import dropped_regressions, find_incompatibilities
from trilith.ps.store.changes.reset_filter import ResetFilter, build_reset_filter, resettable_names
from trilith.ps.store.changes.transfer import TransferFilter, transfer_differences
from trilith.ps.store.description import describe_model
from trilith.ps.store.formats.block_file import write_block
from trilith.ps.store.merging.compaction import compact
from trilith.ps.store.merging.reshard import reshard_bases
from trilith.ps.store.names import block_name
from trilith.ps.store.reading.restore import restore_shards

DEFAULT, LAYER = DESCRIPTION.tables["default"], DESCRIPTION.dense["mlp.w"]
USER, AGE, BOTH = DESCRIPTION.features
STORED = replace(DESCRIPTION, features=(USER, AGE, replace(BOTH, in_use=True)))


def modified_model(tables=None, dense=None, **fields):
    """Return the stored model with some parts replaced, or removed if they are None."""
    tables, dense = (
        {name: part for name, part in {**parts, **(changes or {})}.items() if part is not None}
        for parts, changes in ((STORED.tables, tables), (STORED.dense, dense))
    )
    return replace(STORED, tables=tables, dense=dense, **fields)


@pytest.mark.parametrize(
    ("job", "reset", "lines"),
    [
        (STORED, set(), []),
        (
            modified_model({"bias": None}),
            {"bias"},
            ["not copied, because the job does not have them: bias"],
        ),
        (
            modified_model(dense={"mlp.w": None}),
            {"mlp.w"},
            ["not copied, because the job does not have them: mlp.w"],
        ),
        (
            modified_model(
                {"default": replace(DEFAULT, slots={2: "kept 60 s"})}, features=(USER, AGE)
            ),
            {"both"},
            ["not copied, because the job does not have them: both"],
        ),
        (
            modified_model({"default": replace(DEFAULT, slots={2: "kept 60 s"})}, features=None),
            {"default.1"},
            ["not copied, because the job does not have them: default.1"],
        ),
        (
            modified_model(
                features=(USER, replace(AGE, name="years", settings=()), STORED.features[2])
            ),
            {"age"},
            ["not copied, because the job does not have them: age"],
        ),
        (
            modified_model(
                {"default": replace(DEFAULT, width=4, optimizer="sgd", slots={1: "y", 2: "y"})}
            ),
            {"default"},
            ["reset: default: a row has 4 weights in the job, 8 in the store"],
        ),
        (
            modified_model({"default": replace(DEFAULT, width=9)}),
            {"default"},
            ["reset: default: a row has 9 weights in the job, 8 in the store"],
        ),
        (
            modified_model(dense={"mlp.w": replace(LAYER, shape=(4, 3))}),
            {"mlp.w"},
            [
                "reset: mlp.w: its inputs or its shape have changed: [4, 3] in the job, [4, 2] in the store"
            ],
        ),
        (
            modified_model(
                {"default": replace(DEFAULT, optimizer="sgd")},
                {"mlp.w": replace(LAYER, optimizer="ada")},
            ),
            set(),
            [
                "optimizer state reset: default: the optimizer is sgd in the job, adagrad in the store",
                "optimizer state reset: mlp.w: the optimizer is ada in the job, adam in the store",
            ],
        ),
    ],
)
def test_warm_start_reports_each_model_difference_once(job, reset, lines):
    found = transfer_differences(STORED, job, ())
    assert (found.reset_model_parts, found.messages()) == (reset, lines)
    if reset:
        assert transfer_differences(STORED, job, reset).messages() == []


@pytest.mark.parametrize("settings", ["kept 30 s", "kept 90 s"])
def test_changed_settings_of_a_copied_slot_are_reported(settings):
    job = modified_model({"default": replace(DEFAULT, slots={**DEFAULT.slots, 2: settings})})
    (line,) = transfer_differences(STORED, job, ()).messages()
    assert line.endswith(f"{settings}; previously kept 60 s")
    assert transfer_differences(STORED, job, ["user"]).messages() == []


def test_recommender_state_is_rebuilt_with_a_single_notice():
    stored = replace(STORED, tables={"@neighbors": DEFAULT, **STORED.tables})
    job = modified_model({"@neighbors": replace(DEFAULT, width=1, optimizer="other"), "bias": None})
    found = transfer_differences(stored, job, ())
    assert (found.reset_model_parts, found.new_state) == ({"bias"}, {})
    assert "only the ranker is copied" in found.changed[0]
    assert (
        "width is 1 in the job, 8 in the store (set by model.neighbors"
        in find_incompatibilities(stored, job)[0]
    )


def test_warm_start_keeps_weights_but_drops_stream_and_foreign_optimizer_state():
    stored = replace(make_manifest(1), description=describe_model(specs(1)))
    tables = (TABLES[0], replace(TABLES[1], rule=AdaGrad()))
    spec = replace(
        specs(1, "new")[0], tables=tables, dense=(replace(DENSE[0], optimizer=Sgd()), DENSE[1])
    )
    rng = np.random.default_rng(0)
    rows = {
        table.name: table_delta(rng, (table.width, table.state_width), [1, 2]) for table in TABLES
    }
    layer = DenseDelta(
        np.ones((3, 2), np.float32), np.ones(DENSE[0].optimizer.state_width(6), np.float32)
    )
    block = replace(make_block(1, rows), dense=dict.fromkeys(("layer.0", "layer.1"), layer))
    transfer = TransferFilter(stored, [spec], {"unused"})
    copy = transfer.filter_block(block)
    assert (copy.model, copy.event_ts_us, copy.pushes_applied, copy.pushes_repeated) == (
        "new",
        0,
        0,
        0,
    )
    assert copy.positions == copy.owners == copy.filters == copy.counters == {}
    assert copy.tables.keys() == {"factors", "linear"}
    assert copy.tables["factors"] is rows["factors"]
    assert copy.tables["linear"].weights is rows["linear"].weights
    assert (copy.tables["linear"].state.shape, transfer.converted_widths("linear", 1, 2)) == (
        (2, 1),
        (1, 1),
    )
    assert transfer.converted_widths("factors", 9, 5) == (9, 5)
    assert (copy.dense["layer.0"].state.size, copy.dense["layer.1"]) == (0, layer)


def test_a_reset_slot_loses_its_rows_and_its_removals():
    rng, last = np.random.default_rng(0), 65_535 << 48
    reset = ResetFilter(["a.b.65535", "a.b.65536", "a.b.x", "7"])
    for fids, removed in (([1, last], [2]), ([1], [2, last])):
        rows = reset.convert("a.b", table_delta(rng, (1, 0), fids, removed))
        assert (rows.fids.tolist(), rows.removed.tolist()) == ([1], [2])
    rows = table_delta(rng, (1, 0), [1], [2])
    assert reset.convert("a.b", rows) is rows


def test_only_a_changed_job_rewrites_its_checkpoint():
    stored = replace(make_manifest(1), description=describe_model(specs(2)))
    assert not build_reset_filter(stored, specs(2)).changes_anything
    assert build_reset_filter(stored, specs(2), ["linear"]).changes_anything
    assert ResetFilter(widths={"linear": 2}).changes_anything
    assert ResetFilter(reslices=True).changes_anything
    assert resettable_names(STORED) == {
        "user",
        "age",
        "both",
        "default",
        "default.1",
        "default.2",
        "bias",
        "mlp.w",
    }


@pytest.mark.parametrize(
    ("layer", "faults"),
    [
        (replace(LAYER, shape=(8,), parts=()), ["shape is [8] in the job, [4, 2] in the store"]),
        (
            replace(LAYER, shape=(4, 2, 1), parts=()),
            ["shape is [4, 2, 1] in the job, [4, 2] in the store"],
        ),
        (replace(LAYER, state_size=9), ["optimizer state is 9 in the job, 8 in the store"]),
        (replace(LAYER, shape=(3, 2), state_size=6, parts=((("user", 3),), None)), []),
        (
            replace(LAYER, shape=(4, 3), state_size=12),
            ["shape is [4, 3] in the job, [4, 2] in the store"],
        ),
        (
            replace(LAYER, parts=((("other", 4),), None)),
            ["its stored weights were trained on none of the job's current inputs"],
        ),
    ],
)
def test_dense_optimizer_state_may_change_size_only_with_the_layer_inputs(layer, faults):
    found = find_incompatibilities(STORED, modified_model(dense={"mlp.w": layer}))
    assert found == [f"dense variable mlp.w: {fault}" for fault in faults]


def test_a_stacked_regression_is_dropped_only_if_it_is_off():
    regression = replace(LAYER, optimizer="stacked_regression")
    stored = modified_model(dense={"stack": regression, "floor": replace(LAYER, optimizer="floor")})
    assert find_incompatibilities(stored, STORED) == []
    assert dropped_regressions(stored, STORED) == {"stack", "floor"}

    other_inputs = modified_model(dense={"stack": replace(regression, parts=(), state_size=1)})
    assert find_incompatibilities(stored, other_inputs) == []
    assert dropped_regressions(stored, other_inputs) == {"floor"}


def test_all_missing_tables_and_variables_are_reported_unless_reset():
    tables = dict.fromkeys("abc", DEFAULT)
    stored = replace(STORED, tables=tables, dense=dict.fromkeys("xyz", LAYER))
    assert find_incompatibilities(stored, replace(STORED, tables={}, dense={}), ["a", "x"]) == [
        f"{part} is in the store, not in the job"
        for part in ("table b", "table c", "dense variable y", "dense variable z")
    ]


@pytest.mark.parametrize(("stored_least", "job_least"), [(6, 7), (7, 6), (6, 6), (7, 7)])
def test_dense_variables_are_sliced_or_joined_as_the_job_requires(
    monkeypatch, stored_least, job_least
):
    """Each variable has six weights."""
    _, location = folder()
    job = Job(location, 2)
    job.learn(2)
    job.seal()
    expected, made = (
        dense_of(job.shards),
        replace(job.commit(), description=describe_model(specs(2))),
    )
    for number, least in enumerate((stored_least, job_least, 7), 10):
        monkeypatch.setattr(dense_slices, "MIN_SLICED_SIZE", least)
        convert = build_reset_filter(made, specs(2))
        assert convert.reslices == (made.description.dense["layer.0"].sliced != (least == 6))
        restored = restore_shards(location, made, specs(2))
        chains, _ = reshard_bases(
            location, made, 2, Cursor(number, number), memory_bytes=1 << 20, reset_filter=convert
        )
        made = replace(rebased(made, chains), description=describe_model(specs(2)))
        assert dense_of(restored) == dense_of(restore_shards(location, made, specs(2)))
        assert len(dense_of(restored)) == (12 if least == 6 else 6)
    assert (dense_of(restored), rows_of(restored)) == (expected, rows_of(job.shards))


def test_restore_loads_only_selected_rows_and_reports_increasing_progress():
    _, location = folder()
    job, progress = Job(location, 1), []
    for _ in range(2):
        job.learn(2)
        job.seal()
    made, [blocks] = job.commit(), job.chains
    shards = restore_shards(
        location,
        made,
        specs(1),
        on_progress=lambda *done: progress.append(done),
        row_filter=lambda: lambda table, rows: rows if table == "linear" else None,
    )
    assert rows_of(shards) == rows_of(job.shards) | {"factors": {}}
    sizes = [location.size(block_name(0, at)) for at in blocks.blocks]
    assert progress == [(sizes[0], sum(sizes)), (sum(sizes), sum(sizes))]


@pytest.mark.parametrize(("spare_bytes", "reads"), [(0, 1), (-1, 2), (None, None)])
def test_compaction_reads_blocks_again_only_if_they_exceed_its_memory(spare_bytes, reads):
    files, location = folder()
    rng, name = np.random.default_rng(0), block_name(2, Cursor(1, 1))
    size = write_block(
        location, make_block(1, {table: table_delta(rng, (1, 0), [1, 2]) for table in "abc"})
    )
    # Without a size, the memory holds the rows of exactly two of the three tables.
    compact(
        location,
        chain(2, None, [1]),
        memory_bytes=4 * changed_row_bytes(1, 0) if spare_bytes is None else size + spare_bytes,
    )
    assert files.reads[name] == (reads or 3) * size
