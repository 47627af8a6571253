"""Embeddings on a job's shards train like local ones, resume from their marks, and reject what cannot work there."""

from __future__ import annotations

import copy
import pickle

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import safetensors.torch  # noqa: E402

from tests.tables.jobs import tables_job  # noqa: E402
from tests.torch.shard_loops import (  # noqa: E402
    DIM,
    FIRST_S,
    OPTIMIZERS,
    SEED,
    STEPS,
    TTL_S,
    USERS,
    Loop,
    Model,
    assert_same_weights,
    job_options,
)
from trilith.base.errors import NonFiniteGradientError, ResumeError, SpecError  # noqa: E402
from trilith.model.fids import make_fid  # noqa: E402
from trilith.tables.session import TableSession  # noqa: E402
from trilith.torch import Embedding, connect  # noqa: E402

pytestmark = pytest.mark.system


@pytest.fixture
def tables(untrained_job):
    with connect(untrained_job.store, timeout_s=60) as tables:
        yield tables


@pytest.fixture
def tags(tables):
    """A module without a filter, in a table that trains with SGD."""
    module = Embedding(DIM, table=tables["sgd_tag"])
    module.set_time(FIRST_S)
    return module


def step(*modules, ids=(1, 2), optimizer=torch.optim.SGD, **settings):
    """Give every ID of the modules a gradient of ones, and apply it."""
    sum(module(list(ids)).sum() for module in modules).backward()
    optimizer([module.handle for module in modules], **{"lr": 0.5, **settings}).step()


@torch.no_grad()
def rows(module, ids=(1, 2)):
    return module(list(ids)).numpy()


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_training_equals_that_of_local_embeddings(tables, kind):
    loop = Loop(Model(kind, tables))
    twin = Loop(Model(kind))

    stored = []
    for end in range(1, STEPS + 1):
        assert_same_weights(loop.train_until(end).model, twin.train_until(end).model)
        stored.append(set(twin.model.stored_users()))

    assert 0 < len(stored[0]) < 10, "the filter has held users back"
    assert set.union(*stored) - stored[-1], "users have expired"


def test_the_tables_of_an_optimizer_step_are_one_step_of_the_job(untrained_job, tables):
    user = Embedding(DIM, table=tables["sgd_user"])
    tag = Embedding(DIM, table=tables["sgd_tag"])
    other = Embedding(DIM, table=tables["adagrad_tag"], optimizer="adagrad")
    user.set_time(FIRST_S)
    step(user, tag, other, ids=[1, 1])

    with TableSession(untrained_job.store) as session:
        session.continue_training()
        assert session.position.step == 1
    with connect(untrained_job.store) as later:
        assert all(1 in Embedding(DIM, table=later[name]) for name in ("sgd_user", "adagrad_tag"))


def test_two_modules_of_one_feature_share_its_rows(tables, tags):
    before = rows(tags)
    step(tags, Embedding(DIM, table=tables["sgd_tag"]))
    np.testing.assert_allclose(rows(tags), before - 1.0, atol=1e-6)


def test_a_named_optimizer_has_the_jobs_settings_and_the_loops_rate(tables):
    module = Embedding(DIM, table=tables["adagrad_tag"], optimizer="adagrad")
    module.set_time(FIRST_S)
    before = rows(module)
    step(module, optimizer=torch.optim.RMSprop)
    np.testing.assert_allclose(rows(module), before - 0.5 / np.sqrt(1.1), atol=1e-6)


def test_the_job_keeps_the_names_of_string_and_integer_ids(untrained_job, tables):
    users = Embedding(DIM, table=tables["sgd_user"])
    users.set_time(FIRST_S)
    step(users, ids=["ada", "ada", "12.0", "12"])
    step(users, ids=[7, 7, -3, -3])

    for name in ("ada", "12", "7", "-3"):
        [row] = untrained_job.run.target.inspect_fid(make_fid(1, name), "sgd")
        assert row.name == name


def test_assigned_rows_pass_the_filter_and_train_on(tables):
    users = Embedding(DIM, table=tables["sgd_user"])
    users.set_time(FIRST_S)
    users.assign(["ada", "bob", "ada"], torch.tensor([[1.0], [2.0], [3.0]]).expand(3, DIM))
    step(users, ids=["bob"])
    assert rows(users, ["ada", "bob", "eve"])[:, 0].tolist() == [3.0, 1.5, 0.0]


def test_one_batch_far_in_the_future_expires_nothing(tables):
    users = Embedding(DIM, table=tables["sgd_user"])
    for time_s, user in [(0, "ada"), (100 * TTL_S, "bob"), (1, "eve")]:
        users.set_time(FIRST_S + time_s)
        step(users, ids=[user, user])
    assert "ada" in users


def test_a_wrong_first_time_of_a_continuing_loop_expires_nothing(untrained_job):
    for batches in ([(0, "ada")], [(100 * TTL_S, "bob"), (1, "eve")]):
        with connect(untrained_job.store, continue_training=True) as tables:
            users = Embedding(DIM, table=tables["sgd_user"])
            with pytest.raises(SpecError, match="but no time"):
                step(users)
            users.zero_grad()

            for time_s, user in batches:
                users.set_time(FIRST_S + time_s)
                step(users, ids=[user, user])
            assert "ada" in users


def test_an_evaluation_on_later_data_expires_nothing(tables):
    loop = Loop(Model("sgd", tables)).train_until(3)
    stored = loop.model.stored_users()
    loop.model.eval().user.set_time(FIRST_S + 2 * TTL_S)
    assert loop.model.stored_users() == stored != []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["adagrad", "adam"])
def test_a_new_process_resumes_from_a_checkpoint_exactly(untrained_job, kind):
    with connect(untrained_job.store) as tables:
        loop = Loop(Model(kind, tables)).train_until(5)
        checkpoint = loop.save()
        undisturbed = loop.train_until(10).model.weights()

    with connect(untrained_job.store) as tables:
        resumed = Loop(Model(kind, tables)).load(checkpoint).train_until(10)
        np.testing.assert_array_equal(resumed.model.weights(), undisturbed)


def test_safetensors_saves_a_state_whose_shapes_never_change(tables):
    loop = Loop(Model("sgd", tables))
    shapes = {key: value.shape for key, value in loop.model.state_dict().items()}
    file = safetensors.torch.save(loop.train_until(3).model.state_dict())
    saved_weights = loop.model.weights()

    state = safetensors.torch.load(file)
    loop.train_until(6).model.load_state_dict(state)
    np.testing.assert_array_equal(loop.model.weights(), saved_weights)
    assert {key: value.shape for key, value in state.items()} == shapes


def test_a_new_loop_on_trained_tables_must_load_or_continue(untrained_job):
    def train(**options):
        with connect(untrained_job.store, **options) as tables:
            module = Embedding(DIM, table=tables["sgd_tag"])
            module.set_time(FIRST_S)
            step(module)
            return rows(module)

    first = train()
    with pytest.raises(ResumeError, match="continue_training"):
        train()
    np.testing.assert_allclose(train(continue_training=True), first - 0.5, atol=1e-6)


def test_an_old_checkpoint_replaces_a_running_loop_only_with_take_over(untrained_job, tables):
    loop = Loop(Model("sgd", tables)).train_until(2)
    checkpoint = loop.save()
    loop.train_until(3)

    with connect(untrained_job.store) as other, pytest.raises(RuntimeError, match="take_over"):
        Loop(Model("sgd", other)).load(checkpoint)
    loop.train_until(4)

    with connect(untrained_job.store, take_over=True) as other:
        Loop(Model("sgd", other)).load(checkpoint)
    with pytest.raises(ResumeError):
        loop.train_until(5)


def test_a_lost_shard_stops_the_loop_until_it_loads_its_checkpoint(tmp_path):
    # The store gets no step after the checkpoint.
    options = job_options() | {
        "serve": {"sync_interval": "1h"},
        "store": {"checkpoint_every": "1h"},
    }
    with tables_job(tmp_path, shards=2, **options) as job, connect(job.store) as tables:
        loop = Loop(Model("adam", tables)).train_until(3)
        checkpoint = loop.save()
        loop.train_until(8)

        job.kill_leader()
        with pytest.raises(ResumeError, match="load_state_dict"):
            loop.train_until(9)
        loop.load(checkpoint).train_until(9)
        assert_same_weights(loop.model, Loop(Model("adam")).train_until(9).model)


@pytest.mark.slow
def test_modules_of_one_job_cannot_use_different_checkpoints(tables):
    loop = Loop(Model("sgd", tables))
    early = loop.train_until(1).model.user.state_dict()
    late = loop.train_until(2).model.tag.state_dict()

    loop.model.user.load_state_dict(early)
    loop.model.tag.load_state_dict(late)
    with pytest.raises(SpecError, match="from one checkpoint"):
        loop.model.user(USERS)


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        (lambda _: Embedding(DIM).state_dict(), r"pass its export\(\) to assign\(\)"),
        (lambda state: {**state, "mark": state["mark"].half()}, "its mark is damaged"),
    ],
)
def test_a_state_without_a_valid_mark_changes_nothing(tags, edit, message):
    state = tags.state_dict()
    step(tags)
    trained = rows(tags)
    with pytest.raises(RuntimeError, match=message):
        tags.load_state_dict(edit(state), strict=False)
    np.testing.assert_array_equal(rows(tags), trained)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"embedding_dim": 5}, "tables.sgd.dim"),
        ({"init_std": 0.5}, "tables.sgd.initializer"),
        ({"seed": SEED}, "train.seed"),
        ({"min_count": 3}, "`admission` of the feature 'sgd_tag'"),
        ({"filter_size": 1000}, "tables.sgd.remembered_fids"),
        ({"ttl_steps": 10}, "`ttl` of the feature"),
        ({"ttl_s": 10}, "`ttl` of the feature"),
        ({"capacity_rows": 10}, "tables.sgd.capacity_rows"),
        ({"optimizer": "ftrl"}, "tables.sgd.optimizer.kind"),
    ],
)
def test_an_option_that_the_job_decides_names_its_key(tables, options, message):
    with pytest.raises(SpecError, match=message):
        Embedding(**{"embedding_dim": DIM, **options}, table=tables["sgd_tag"])


def test_table_must_be_a_feature_of_the_job(tables):
    with pytest.raises(SpecError, match=r"'usr' is not among those of the job \(sgd_user, "):
        tables["usr"]
    with pytest.raises(TypeError, match="pass one feature"):
        Embedding(DIM, table=tables)
    assert "usr" not in tables


@pytest.mark.parametrize(
    ("operation", "message"),
    [
        (len, r"does not support len\(\)"),
        (Embedding.export, r"does not support export\(\)"),
        (Embedding.reset_parameters, r"does not support reset_parameters\(\)"),
        (lambda module: module.handle.norm(), "reading the values"),
        (lambda module: module.handle.lerp_(Embedding(DIM).handle, 0.5), "does not support lerp_"),
        (lambda module: Embedding(DIM).handle.copy_(module.handle), "does not support copy_"),
        (copy.deepcopy, "cannot be copied or pickled"),
        (pickle.dumps, "cannot be copied or pickled"),
    ],
)
def test_an_operation_on_the_whole_table_is_rejected(tags, operation, message):
    with pytest.raises(SpecError, match=message):
        operation(tags)
    assert repr(tags) == "Embedding(4, table='sgd_tag')"


def step_with_two_rates(tables, tags):
    users = Embedding(DIM, table=tables["sgd_user"], lr=0.1)
    step(tags, users)


def step_with_two_connections(tables, tags):
    with connect(tables.target) as other:
        users = Embedding(DIM, table=other["sgd_user"])
        users.set_time(FIRST_S)
        step(tags, users)


def step_with_infinity(_, tags):
    with tags.handle.register_hook(lambda grad: grad * torch.inf):
        step(tags)


def step_in_a_forked_process(_, tags):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tags._storage._session, "_pid", -1)
        step(tags)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bad_step", "message"),
    [
        (lambda _, tags: step(tags, weight_decay=0.1), "weight_decay=0"),
        (lambda _, tags: step(tags, optimizer=torch.optim.Adam), "tables.sgd.optimizer.kind"),
        (step_with_two_rates, "different optimizer settings"),
        (step_with_two_connections, r"connect\(\) once"),
        (step_with_infinity, "trilith.torch embedding"),
        (step_in_a_forked_process, "forked process"),
    ],
)
def test_a_rejected_step_changes_nothing_and_the_loop_continues(tables, tags, bad_step, message):
    before = rows(tags)
    with pytest.raises((SpecError, NonFiniteGradientError), match=message):
        bad_step(tables, tags)

    tags.zero_grad()
    step(tags)
    np.testing.assert_allclose(rows(tags), before - 0.5, atol=1e-6)


def test_a_failed_push_leaves_the_local_parameters_unchanged(untrained_job):
    local = Embedding(DIM)
    with connect(untrained_job.store, read_only=True) as tables:
        remote = Embedding(DIM, table=tables["sgd_tag"])
        remote.set_time(FIRST_S)
        with pytest.raises(SpecError, match="read-only"):
            step(local, remote)
    assert len(local) == 0


def test_a_table_with_a_ttl_needs_a_time(tables):
    with pytest.raises(SpecError, match="call set_time"):
        step(Embedding(DIM, table=tables["sgd_user"]))
