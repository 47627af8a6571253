"""Scenarios that every rank of a process group runs. tests/torch/test_ddp.py reports each one as a test.

Most scenarios train under DistributedDataParallel, and compare the result with one process that trains on the batches
of all ranks. Each rank creates its model with another seed.
"""

from __future__ import annotations

import copy
import io
import warnings
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn, optim
from torch.distributed._composable import replicate
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.optim import _apply_optimizer_in_backward
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parallel.distributed import _MixedPrecision
from torch.utils.checkpoint import checkpoint

from trilith.base.errors import SpecError, TableFullError
from trilith.torch import Embedding, EmbeddingBag, EmbeddingBagCollection, collectives

SCENARIOS = {}
ON_ALL_RANKS = set()
STEPS = range(5)
SGD = partial(optim.SGD, lr=0.1)


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


def on_all_ranks(function):
    ON_ALL_RANKS.add(function.__name__)
    return function


def cases(**arguments_by_name):
    """Register a scenario once for each dict of keyword arguments."""

    def register(function):
        for name, arguments in arguments_by_name.items():
            SCENARIOS[f"{function.__name__}[{name}]"] = partial(function, **arguments)
        return function

    return register


class Batch(NamedTuple):
    users: np.ndarray  # [6] integers, which drift, so that early ones expire
    tags: np.ndarray  # [6, 2] strings
    labels: torch.Tensor  # [6]
    skipped: tuple[str, ...] = ()  # the tables that the model does not look up


def batch_of(step, rank):
    random = np.random.default_rng([step, rank])
    users = random.integers(-4, 4, 6) + 2 * step
    tags = (random.integers(0, 6, (6, 2)) + step).astype(str)
    return Batch(users, tags, torch.from_numpy(random.normal(size=6)).float())


def batch_with_skips(step, rank):
    """Let a rank skip one table or both, and sometimes let all ranks skip the same table."""
    skips = [("users",), (), ("users", "tags"), ("tags",), ("tags",)]
    return batch_of(step, rank)._replace(skipped=skips[(step + rank) % len(skips)])


class Net(nn.Module):
    def __init__(self, **options):
        super().__init__()
        self.users = Embedding(4, init_std=0.3, **options)
        self.tags = EmbeddingBag(4, init_std=0.3, padding_idx="3", **options)
        self.top = nn.Linear(4, 1)

    def embed(self, batch):
        total = torch.ones(6, 4)
        if "users" not in batch.skipped:
            total = total + self.users(batch.users)
        if "tags" not in batch.skipped:
            total = total + self.tags(batch.tags)
        return total

    def forward(self, batch):
        return self.top(self.embed(batch))[:, 0]


class OnlyEmbeddings(Net):
    def __init__(self):
        super().__init__()
        del self.top

    def forward(self, batch):
        return self.embed(batch).sum(1)


class SharedTable(Net):
    def __init__(self):
        super().__init__()
        self.friends = self.users

    def embed(self, batch):
        return super().embed(batch) * self.friends(batch.users + 1)


class Checkpointed(Net):
    """Its nested backward passes end before and after a lookup gets its gradient."""

    def forward(self, batch):
        tags = self.tags(batch.tags)
        hidden = checkpoint(lambda x: x + self.users(batch.users), tags, use_reentrant=True)
        return checkpoint(self.top, hidden, use_reentrant=True)[:, 0]


class CheckpointedFirst(Net):
    """Its backward pass reaches the last parameter in a nested pass."""

    def forward(self, batch):
        start = torch.ones(6, 4, requires_grad=True)
        hidden = checkpoint(lambda x: x + self.users(batch.users), start, use_reentrant=True)
        return self.top(hidden + self.tags(batch.tags))[:, 0]


class FrozenTable(Net):
    def __init__(self):
        super().__init__()
        self.users.requires_grad_(False)


class Collection(nn.Module):
    def __init__(self, **options):
        super().__init__()
        features = {"users": 4, "tags": 4, "friends": "users", "first tag": 2}
        self.bags = EmbeddingBagCollection(features, init_std=0.3, padding_idx="3", **options)
        self.top = nn.Linear(14, 1)

    def forward(self, batch):
        features = {"friends": batch.users + 1, "first tag": batch.tags[:, 0], **batch._asdict()}
        return self.top(self.bags(features).values())[:, 0]


def create(make_model, seed):
    torch.manual_seed(seed)
    return make_model()


def wrap(model, group, **options):
    return DistributedDataParallel(model, process_group=group, **options)


def loss_of(model, batch):
    return (model(batch) - batch.labels).square().mean()


def train(model, optimizer, rank, steps=STEPS):
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, batch_of(step, rank)).backward()
        optimizer.step()


@contextmanager
def ignore_unsynchronized_warning():
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "a trilith.torch embedding is not synchronized")
        yield


def backward_alone(model, batches):
    """Run the backward pass of one process that has the batches of all ranks."""
    with ignore_unsynchronized_warning():
        (sum(loss_of(model, batch) for batch in batches) / len(batches)).backward()


def train_alone(model, optimizer, rank_count, steps=STEPS):
    for step in steps:
        optimizer.zero_grad()
        backward_alone(model, [batch_of(step, rank) for rank in range(rank_count)])
        optimizer.step()


def states_of_ranks(model, group):
    states = [None] * group.size()
    dist.all_gather_object(states, model.state_dict(), group)
    return states


def assert_matches(model, reference, group, tolerance=1e-5):
    """Assert that the ranks' states are identical, and equal to that of one process except for rounding."""
    first, *others = states_of_ranks(model, group)
    for state in others:
        torch.testing.assert_close(state, first, rtol=0, atol=0)
    torch.testing.assert_close(first, reference.state_dict(), rtol=tolerance, atol=tolerance)


class Run:
    """A rank's wrapped model, and the reference model that starts like that of rank 0."""

    def __init__(self, group, make_model=Net, make_optimizer=SGD, **ddp_options):
        self.group = group
        self.rank = group.rank()
        self.model = create(make_model, self.rank)
        self.wrapper = wrap(self.model, group, **ddp_options)
        self.optimizer = make_optimizer(self.wrapper.parameters())
        self.reference = create(make_model, 0)
        self.reference_optimizer = make_optimizer(self.reference.parameters())

    def backward(self, step, make_batch=batch_of):
        loss_of(self.wrapper, make_batch(step, self.rank)).backward()
        self.reference_backward(step, make_batch)

    def reference_backward(self, step, make_batch=batch_of):
        batches = [make_batch(step, rank) for rank in range(self.group.size())]
        backward_alone(self.reference, batches)

    def step(self):
        for optimizer in (self.optimizer, self.reference_optimizer):
            optimizer.step()
            optimizer.zero_grad()

    def train(self, steps=STEPS, make_batch=batch_of):
        for step in steps:
            self.backward(step, make_batch)
            self.step()

    def check(self, tolerance=1e-5):
        assert_matches(self.model, self.reference, self.group, tolerance)


def rejected(match, kind=SpecError):
    return pytest.raises(kind, match=match)


def load_kernels():
    """Load the kernels before the ranks are forked, so that they are compiled at most once."""
    model = Net(min_count=2, filter_size=1024, ttl_steps=2)
    train(model, SGD(model.parameters()), rank=0)
    model.load_state_dict(model.state_dict())

    model = Collection()
    for _ in range(2):
        loss_of(model, batch_of(0, 0)).backward()
    SGD(model.parameters()).step()


@cases(
    sgd={},
    adagrad={"make_optimizer": partial(optim.Adagrad, lr=0.1, initial_accumulator_value=0.1)},
    adamw={"make_optimizer": partial(optim.AdamW, lr=0.01, eps=1e-3, weight_decay=0.3)},
    own_optimizer={"make_model": partial(Net, optimizer="rowwise_adagrad", lr=0.1)},
    admission={"make_model": partial(Net, min_count=3, filter_size=1024)},
    expiry_frees_capacity={"make_model": partial(Net, ttl_steps=2, capacity_rows=12)},
    shared_table={"make_model": SharedTable},
    collection={"make_model": Collection},
    collection_with_admission_and_expiry={
        "make_model": partial(Collection, min_count=2, filter_size=1024, ttl_steps=2)
    },
    frozen_table={"make_model": FrozenTable},
    only_embeddings={"make_model": OnlyEmbeddings, "make_optimizer": partial(SGD, lr=0.05)},
    bucket_views={"gradient_as_bucket_view": True},
    checkpointing={"make_model": Checkpointed},
    checkpointing_of_the_first_layer={"make_model": CheckpointedFirst},
    checkpointing_with_static_graph={"make_model": Checkpointed, "static_graph": True},
)
def training_matches_one_process(group, **options):
    run = Run(group, **options)
    run.train()
    run.check()


@cases(
    default={},
    find_unused_parameters={"find_unused_parameters": True},
    static_graph={"static_graph": True},
)
def ranks_may_skip_tables(group, **options):
    run = Run(group, partial(Net, ttl_steps=3), **options)
    run.train(make_batch=batch_with_skips)
    run.check()


@on_all_ranks
@scenario
def gathered_values_may_grow_and_shrink(group):
    ranks = collectives.Ranks.of(group, torch.device("cpu"))
    # A value needs a second round if it is much larger than the largest of the previous message.
    sizes_by_message = [(0, 5_000, 900), (5_100, 0, 0), (1, 2, 3), (0, 0, 1_020), (9_000, 9_000, 0)]
    with mock.patch.object(dist, "all_to_all_single", wraps=dist.all_to_all_single) as send:
        for sizes in sizes_by_message:
            values = [np.random.default_rng(size).bytes(size) for size in sizes]
            assert ranks.gather(values[group.rank()], topic="test") == values
    assert send.call_count == 2 + 1 + 1 + 2 + 2


@scenario
def the_first_rank_hears_any_flag_and_sends_values_of_any_size(group):
    ranks = collectives.Ranks.of(group, torch.device("cpu"))
    for flags in [(False, False), (False, True), (True, False)]:
        assert ranks.any_at_first(flags[group.rank()]) == (ranks.is_first and any(flags))

    for size in [0, *range(1_000, 1_030), 50_000]:
        value = np.random.default_rng(size).bytes(size)
        assert ranks.from_first(value if ranks.is_first else None) == value


@scenario
def a_model_that_returns_a_dataclass_may_skip_tables(group):
    @dataclass(frozen=True, slots=True)
    class Output:
        scores: dict[str, torch.Tensor]

    class ReturnsDataclass(Net):
        def forward(self, batch):
            return Output({"click": super().forward(batch)})

    model = create(ReturnsDataclass, group.rank())
    wrapper = wrap(model, group)
    reference = create(Net, 0)
    for step in STEPS:
        batches = [batch_with_skips(step, rank) for rank in range(2)]
        loss_of(lambda batch: wrapper(batch).scores["click"], batches[group.rank()]).backward()
        backward_alone(reference, batches)
        for trained in (model, reference):
            SGD(trained.parameters()).step()
            trained.zero_grad()
    assert_matches(model, reference, group)


@cases(default={}, find_unused_parameters={"find_unused_parameters": True})
def accumulated_gradients_count_each_id_once(group, **options):
    run = Run(group, partial(Net, min_count=4, filter_size=1024), **options)
    patterns = [(False, True), (True, True, True), (True, False, True), (False, False, True)]
    for step, syncs in enumerate(patterns):
        for index, is_synchronized in enumerate(syncs):
            with nullcontext() if is_synchronized else run.wrapper.no_sync():
                run.backward(step + index, batch_with_skips)
        run.step()
    assert len(run.model.users) > 0
    run.check()


@scenario
@on_all_ranks
def a_rank_may_have_no_ids(group):
    class WeightedBags(nn.Module):
        def __init__(self):
            super().__init__()
            self.tags = EmbeddingBag(4, mode="sum", init_std=0.3, padding_idx="")

        def forward(self, tags, offsets):
            weights = torch.arange(1.0, len(tags) + 1)
            return (self.tags(tags, offsets, weights) - 1).square().sum()

    # These are a full batch, an empty batch, two empty bags, and a bag of padding.
    batches = [(["a", "", "b", "a"], [0, 3]), ([], []), ([], [0, 0]), ([""], [0])]
    run = Run(group, WeightedBags)
    for step in range(len(batches)):
        by_rank = [batches[(step + rank) % len(batches)] for rank in range(3)]
        run.wrapper(*by_rank[run.rank]).backward()
        with ignore_unsynchronized_warning():
            (sum(run.reference(*batch) for batch in by_rank) / 3).backward()
        run.step()
    run.check()


@scenario
def no_sync_sends_nothing(group):
    run = Run(group)
    if run.rank == 0:
        with run.wrapper.no_sync():
            loss_of(run.wrapper, batch_of(20, 0)).backward()
        run.optimizer.zero_grad()
    run.train()
    run.check()


@scenario
def clipping_uses_the_averaged_gradient(group):
    run = Run(group)
    for step in STEPS:
        # Clipping between two passes changes the part of the gradient that the ranks already share.
        for batch in (step, step + 1):
            run.backward(batch)
            norm = nn.utils.clip_grad_norm_(run.wrapper.parameters(), 0.1)
            assert norm > 0.1
            torch.testing.assert_close(
                norm, nn.utils.clip_grad_norm_(run.reference.parameters(), 0.1)
            )
        run.step()
    run.check()


@cases(plain={"fused": False}, fused={"fused": True})
def an_overflow_in_one_ranks_table_skips_the_step_everywhere(group, fused):
    run = Run(group, make_optimizer=partial(SGD, fused=fused))
    scaler = torch.amp.GradScaler("cpu", init_scale=256.0)
    for step in STEPS:
        overflows = step == 2
        hook = run.model.users.handle.register_hook(lambda grad: grad * torch.inf)
        if not (overflows and run.rank == 1):
            hook.remove()
        scaler.scale(loss_of(run.wrapper, batch_of(step, run.rank))).backward()
        hook.remove()
        scaler.step(run.optimizer)
        scaler.update()
        run.optimizer.zero_grad()
        if not overflows:
            train_alone(run.reference, run.reference_optimizer, 2, [step])
    assert scaler.get_scale() == 128.0
    run.check()


@scenario
def all_ranks_adopt_the_latest_time(group):
    run = Run(group, partial(Net, ttl_s=25))
    for step in STEPS:
        # Both times lie between the same expiries, so the forward passes match that of one process.
        for name in ("users", "tags"):
            run.model.get_submodule(name).set_time(100 + 10 * step + run.rank)
            run.reference.get_submodule(name).set_time(101 + 10 * step)
        run.train([step])
    assert -1 not in run.model.users
    run.check()


@scenario
def a_row_that_has_expired_on_another_rank_passes_on_no_gradient(group):
    module = Embedding(1, init_std=0, ttl_s=10)
    module.set_time(100)
    module.assign([1], [[5.0]])
    wrapper = wrap(module, group)
    module.set_time([110, 111][group.rank()])
    found = wrapper([1])
    assert found.item() == [5.0, 0.0][group.rank()]
    (found * [1000.0, 2.0][group.rank()]).backward()
    SGD(module.parameters(), lr=1.0).step()
    assert module(1).item() == -1.0


@scenario
def an_id_that_the_ranks_admit_together_starts_at_its_initial_value(group):
    module = Embedding(2, min_count=2, filter_size=64, seed=0)
    wrapper = wrap(module, group)
    nn.functional.normalize(wrapper([1])).sum().backward()
    assert not module.handle.grad.any()
    SGD(module.parameters()).step()
    assert torch.equal(module.export()[1], Embedding(2, seed=0)([1]))


@scenario
def one_rank_may_evaluate_on_later_times(group):
    run = Run(group, partial(Net, ttl_s=25))
    for step in STEPS:
        for name in ("users", "tags"):
            run.model.get_submodule(name).set_time(100 + 10 * step)
            run.reference.get_submodule(name).set_time(100 + 10 * step)
        run.train([step], batch_with_skips)
        if run.rank == 0:
            with torch.no_grad():
                run.model.users.set_time(10_000)
                run.model(batch_of(step, 5))
    run.check()


@scenario
def two_kinds_of_optimizer_may_take_turns(group):
    run = Run(group)
    kinds = (partial(optim.Adam, lr=0.01, eps=1e-3), partial(optim.Adagrad, lr=0.1, eps=1e-3))
    turns = [(make(run.model.parameters()), make(run.reference.parameters())) for make in kinds]
    for step in STEPS:
        run.optimizer, run.reference_optimizer = turns[step % 2]
        run.train([step])
    run.check()


@cases(default={}, find_unused_parameters={"find_unused_parameters": True})
def the_composable_replicate_matches_one_process(group, **options):
    make_model = partial(Net, min_count=2, filter_size=1024)
    model = replicate(create(make_model, group.rank()), process_group=group, **options)
    reference = create(make_model, 0)
    for step in STEPS:
        for index in range(2):
            model.set_requires_gradient_sync(index == 1)
            batches = [batch_with_skips(step + index, rank) for rank in range(2)]
            loss_of(model, batches[group.rank()]).backward()
            backward_alone(reference, batches)
        for trained in (model, reference):
            SGD(trained.parameters()).step()
            trained.zero_grad()
    assert_matches(model, reference, group)


@cases(
    gradient={"select": lambda parameter: parameter.grad},
    data={"select": lambda parameter: parameter.grad.data},
    flattened={"select": lambda parameter: torch.cat([torch.ones(1), parameter.grad.view(-1) / 2])},
    parameter={"select": lambda parameter: parameter.data},
)
def a_manual_all_reduce_is_rejected(group, select):
    module = Embedding(2)
    with ignore_unsynchronized_warning():
        module([group.rank()]).sum().backward()
    with rejected("does not support all_reduce"):
        dist.all_reduce(select(module.handle), group=group)

    norm = nn.utils.clip_grad_norm_(module.parameters(), 0.1)
    dist.all_reduce(norm, group=group)
    assert norm.item() == pytest.approx(2 * 2**0.5)


@scenario
def evaluation_on_one_rank_changes_nothing(group):
    run = Run(group, partial(Net, min_count=2, filter_size=1024))
    for step in STEPS:
        run.train([step])
        if run.rank == 0:
            batch = batch_of(step + 3, 5)
            with torch.no_grad():
                run.wrapper.eval()(batch)
            run.wrapper.train()
            loss_of(run.model, batch).backward()
            run.optimizer.zero_grad()
            run.model.load_state_dict(run.model.state_dict())
    run.check()


@scenario
def a_lookup_outside_the_wrapper_is_averaged_too(group):
    run = Run(group)
    for step in STEPS:
        batches = [batch_with_skips(step, rank) for rank in range(2)]
        negatives = [batch.users + 100 for batch in batches]
        penalty = run.model.users(negatives[run.rank]).square().mean()
        (loss_of(run.wrapper, batches[run.rank]) + penalty).backward()

        with ignore_unsynchronized_warning():
            run.reference.users(np.stack(negatives)).square().mean().backward()
        backward_alone(run.reference, batches)
        run.step()
    run.check()


@scenario
def an_unused_output_trains_no_ids(group):
    class TwoOutputs(Net):
        def forward(self, batch):
            return self.users(batch.users), self.tags(batch.tags)

    model = TwoOutputs()
    wrapper = wrap(model, group, find_unused_parameters=True)
    users, _ = wrapper(batch_of(0, group.rank()))
    users.sum().backward()
    SGD(model.parameters()).step()
    assert len(model.users) > 0
    assert len(model.tags) == 0


@scenario
def wrapping_copies_the_tables_of_rank_0(group):
    make_model = partial(Net, min_count=2, filter_size=1024, optimizer="adagrad", lr=0.2)
    model = create(make_model, group.rank())
    reference = create(make_model, 0)
    for trained, steps in ((model, range(3 + group.rank())), (reference, range(3))):
        train_alone(trained, SGD(trained.parameters()), 1, steps)
        trained.users.lr = 0.1 if len(steps) == 3 else 0.4

    with mock.patch.object(collectives, "_PIECE_BYTES", 100):
        wrapper = wrap(model, group)
    assert_matches(model, reference, group, tolerance=0)

    train(wrapper, SGD(wrapper.parameters()), group.rank())
    train_alone(reference, SGD(reference.parameters()), 2)
    assert_matches(model, reference, group)


@scenario
@on_all_ranks
def training_resumes_with_another_number_of_ranks(group):
    make_model = partial(Net, min_count=2, filter_size=1024, ttl_steps=3, optimizer="adagrad")
    pair = dist.new_group([0, 1])
    saved = io.BytesIO()
    if group.rank() < 2:
        wrapper = wrap(create(make_model, group.rank()), pair)
        train(wrapper, SGD(wrapper.parameters()), group.rank(), range(4))
        torch.save(wrapper.module.state_dict(), saved)

    model = create(make_model, 10 + group.rank())
    if group.rank() == 0:
        model.load_state_dict(torch.load(io.BytesIO(saved.getvalue())))
    wrapper = DistributedDataParallel(model)
    train(wrapper, SGD(wrapper.parameters()), group.rank(), range(4, 6))

    reference = create(make_model, 0)
    train_alone(reference, SGD(reference.parameters()), 2, range(4))
    train_alone(reference, SGD(reference.parameters()), 3, range(4, 6))
    assert_matches(model, reference, group)


@scenario
@on_all_ranks
def a_copied_wrapper_synchronizes_its_own_tables(group):
    original = DistributedDataParallel(create(Net, group.rank()))
    wrapper = copy.deepcopy(original)
    train(wrapper, SGD(wrapper.parameters()), group.rank())

    reference = create(Net, 0)
    train_alone(reference, SGD(reference.parameters()), 3)
    assert_matches(wrapper.module, reference, group)
    assert len(original.module.users) == 0


@scenario
def one_backward_pass_synchronizes_two_wrappers(group):
    runs = [Run(group), Run(group, SharedTable)]
    for step in STEPS:
        sum(loss_of(run.wrapper, batch_of(step, run.rank)) for run in runs).backward()
        for run in runs:
            run.reference_backward(step)
            run.step()
    for run in runs:
        run.check()


@scenario
def backward_may_run_inside_forward(group):
    class TrainsItself(Net):
        """It prepares DDP's reducer in the way of Lightning's manual optimization."""

        def forward(self, batch, wrapper=None):
            output = super().forward(batch)
            if wrapper is not None:
                wrapper.reducer.prepare_for_backward([])
                (output - batch.labels).square().mean().backward()
                wrapper.require_backward_grad_sync = False
            return output

    run = Run(group, TrainsItself)
    for step in STEPS:
        run.wrapper(batch_of(step, run.rank), run.wrapper)
        run.wrapper.require_backward_grad_sync = True
        run.reference_backward(step)
        run.step()
    run.check()


@scenario
def a_communication_hook_leaves_the_ranks_identical(group):
    run = Run(group)
    run.wrapper.register_comm_hook(group, fp16_compress_hook)
    run.train()
    run.check(tolerance=2e-3)


@cases(
    never_wrapped={"setup": "none"},
    wrapper_deleted={"setup": "delete"},
    ignored_by_ddp={"setup": "ignore"},
)
def tables_outside_a_wrapper_train_independently(group, setup):
    model = Net()
    if setup == "ignore":
        ignored = ["users.handle", "tags.handle"]
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ignored)
    wrapper = None if setup == "none" else wrap(model, group)
    if setup == "delete":
        del wrapper

    steps = range(1 + group.rank())
    with pytest.warns(UserWarning, match="each process trains its own"):
        train(model, SGD(model.parameters()), group.rank(), steps)
    own_users = {user for step in steps for user in batch_of(step, group.rank()).users}
    assert set(model.users.export()[0]) == own_users


@scenario
def a_backward_pass_through_ignored_parameters_sends_nothing(group):
    def make_model():
        model = Net()
        model.local = nn.Linear(1, 1, bias=False)
        nn.init.ones_(model.local.weight)
        ignored = ["local.weight"]
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ignored)
        return model

    run = Run(group, make_model)
    loss = loss_of(run.wrapper, batch_of(0, run.rank))
    if run.rank == 0:
        run.model.local(torch.zeros(1)).backward()
    loss.backward()
    run.reference_backward(0)
    run.step()
    run.check()


@scenario
def a_full_table_is_reported_on_all_ranks(group):
    wrapper = wrap(Embedding(2, capacity_rows=3), group)
    wrapper([[1, 2], [3, 4]][group.rank()]).sum().backward()
    with rejected("full at 3 IDs", TableFullError):
        SGD(wrapper.parameters()).step()


@scenario
def different_options_are_rejected_on_all_ranks(group):
    with rejected("'users' differs .* min_count is 1 on rank 0, but 2 on rank 1"):
        wrap(Net(min_count=1 + group.rank(), filter_size=1024), group)
    with rejected("create the same model on every rank"):
        wrap(nn.ModuleList(Embedding(2) for _ in range(1 + group.rank())), group)
    with rejected("the order of the features is {'a': 1, 'b': 2} on rank 0, but {'b': 1, 'a': 2}"):
        wrap(EmbeddingBagCollection(dict.fromkeys(["ab", "ba"][group.rank()], 2)), group)


@scenario
def different_id_types_are_rejected_on_all_ranks(group):
    wrapper = wrap(Embedding(2), group)
    with rejected("has integers as IDs, but got strings", TypeError):
        wrapper([[1], ["a"]][group.rank()]).sum().backward()


def _assign(run):
    run.model.users.assign([50], [[1.0] * 4])


def _load(run):
    state = copy.deepcopy(run.model.state_dict())
    state["users.weights"] += 1
    run.model.load_state_dict(state)


def _interpolate(run):
    run.model.users.handle.data.lerp_(Net().users.handle, 0.5)


@cases(assign={"edit": _assign}, load={"edit": _load}, lerp={"edit": _interpolate})
def an_edit_on_one_rank_is_rejected_on_all_ranks(group, edit):
    run = Run(group)
    run.train([0])
    if run.rank == 1:
        edit(run)
    with rejected("'users' has different contents"):
        run.backward(1)


@scenario
def the_same_edit_on_all_ranks_is_accepted(group):
    run = Run(group)
    for model in (run.model, run.reference):
        model.users.assign([0], [[1.0] * 4])
    run.train()
    run.check()


@scenario
def different_steps_are_rejected_on_all_ranks(group):
    run = Run(group, make_optimizer=partial(SGD, lr=0.1 + group.rank()))
    with rejected("learning_rate is 0.1 on rank 0, but 1.1 on rank 1"):
        run.train()

    run = Run(group)
    run.train([0])
    run.backward(1)
    if run.rank == 0:
        run.step()
    run.optimizer.zero_grad()
    with rejected("steps is 2 on rank 0, but 1 on rank 1"):
        run.backward(2)


@scenario
def a_step_with_an_unsynchronized_gradient_is_rejected(group):
    run = Run(group)
    with run.wrapper.no_sync():
        run.backward(0)
    with rejected("has not synchronized the gradient"):
        run.optimizer.step()


@scenario
def a_step_after_an_unfinished_reduction_is_rejected(group):
    model = Net()
    model.unused = nn.Linear(1, 1)
    wrapper = wrap(model, group)
    with rejected("find_unused_parameters=True"):
        train(wrapper, SGD(wrapper.parameters()), group.rank())


@scenario
def a_time_that_is_set_after_backward_does_not_affect_the_step(group):
    wrapper = wrap(Embedding(2, ttl_s=10), group)
    wrapper.module.set_time(100)
    wrapper([1]).sum().backward()
    wrapper.module.set_time(101 + group.rank())
    SGD(wrapper.parameters()).step()
    assert wrapper.module.state_dict()["last_seen"].tolist() == [100]


@scenario
def join_is_rejected_unless_it_stops_all_ranks(group):
    run = Run(group)
    with rejected("do not support Join"), run.wrapper.join():
        run.train()

    with (
        rejected("exhausted", RuntimeError),
        run.wrapper.join(throw_on_early_termination=True),
    ):
        run.train(range(2 + run.rank))
    run.check()


@scenario
def unsupported_settings_are_rejected_by_name(group):
    run = Run(group)
    run.wrapper.register_comm_hook(PowerSGDState(group), powerSGD_hook)
    with rejected("powerSGD_hook"):
        run.train()

    # PyTorch's default build would create the stream on a GPU, even if the machine has none.
    cpu_stream = partial(torch.Stream, device="cpu")
    with mock.patch.object(torch, "Stream", cpu_stream), rejected("mixed_precision"):
        Run(group, mixed_precision=_MixedPrecision(param_dtype=torch.bfloat16)).train()

    with torch._dynamo.config.patch(optimize_ddp="python_reducer"), rejected("python_reducer"):
        wrap(Net(), group)

    model = Net()
    _apply_optimizer_in_backward(optim.SGD, model.parameters(), {"lr": 0.1})
    with rejected("an optimizer in the backward pass"):
        wrap(model, group)

    model = Net()
    with rejected("delay_all_reduce_named_params"):
        wrap(
            model,
            group,
            delay_all_reduce_named_params=[("users.handle", model.users.handle)],
            param_to_hook_all_reduce=model.top.weight,
        )


@scenario
@on_all_ranks
def fsdp_is_rejected(group):
    from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

    with rejected("which FSDP does"):
        FullyShardedDataParallel(Net(), device_id=torch.device("cpu"))
    with rejected("doesn't support scalar parameters", ValueError):
        fully_shard(Net(), mesh=dist.init_device_mesh("cpu", (3,)))


@scenario
def a_missing_private_api_is_reported_by_name(group):
    with mock.patch.object(torch.utils, "_pytree", object()), rejected("tree_map"):
        wrap(Net(), group)
