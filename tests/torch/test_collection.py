"""An EmbeddingBagCollection equals one EmbeddingBag for each feature, and accepts the inputs of TorchRec's."""

from __future__ import annotations

import copy
import doctest
import pickle
from functools import partial
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch import nn, optim  # noqa: E402

from trilith.base.errors import SpecError  # noqa: E402
from trilith.model.fids import make_fid  # noqa: E402
from trilith.torch import Bags, EmbeddingBag, EmbeddingBagCollection  # noqa: E402
from trilith.torch import collection as collection_module  # noqa: E402
from trilith.torch.fids import parse_fids  # noqa: E402

FEATURES = {"user": 4, "tags": 3, "item": 4, "history": "item", "device": 5}
MODES = {"tags": "mean"}
EXAMPLES = 6
SGD = partial(optim.SGD, lr=0.1)


class SeparateBags(nn.Module):
    """The reference, which has one EmbeddingBag for each feature with a size."""

    def __init__(self, **options):
        super().__init__()
        self.bags = nn.ModuleDict(
            {
                name: EmbeddingBag(dim, mode=MODES.get(name, "sum"), **options)
                for name, dim in FEATURES.items()
                if not isinstance(dim, str)
            }
        )

    def forward(self, batch):
        pooled = []
        for name, dim in FEATURES.items():
            ids, _, lengths, weights = batch[name]
            offsets = np.cumsum(lengths) - lengths
            pooled.append(self.bags[dim if isinstance(dim, str) else name](ids, offsets, weights))
        return torch.cat(pooled, 1)

    def set_time(self, now_s):
        for bag in self.bags.values():
            bag.set_time(now_s)


class KeyedJagged:
    """The part of TorchRec's KeyedJaggedTensor that a collection uses."""

    def __init__(self, keys, values, lengths, weights=None, *, is_variable=False):
        self.keys = lambda: keys
        self.values = lambda: torch.tensor(values)
        self.lengths = lambda: torch.tensor(lengths, dtype=torch.int32)
        self.weights_or_none = lambda: None if weights is None else torch.tensor(weights)
        self.variable_stride_per_key = lambda: is_variable


def batch_of(step):
    """Return IDs that drift, so that early ones expire. The features have IDs in common."""
    random = np.random.default_rng(step)
    ones = np.ones(EXAMPLES, np.int64)
    tag_lengths, history_lengths = random.integers(0, 4, (2, EXAMPLES))

    def draw(lengths):
        return random.integers(0, 6, lengths.sum()) + step

    weights = torch.from_numpy(random.normal(size=history_lengths.sum())).float()
    return {
        "user": Bags(draw(ones) - 4, lengths=ones),
        "tags": Bags([f"tag {tag}" for tag in draw(tag_lengths)], lengths=tag_lengths),
        "item": Bags(torch.from_numpy(draw(ones)), lengths=ones),
        "history": Bags(draw(history_lengths), lengths=history_lengths, weights=weights),
        "device": Bags(draw(ones).astype(np.uint64) + 2**63, lengths=ones),
    }


def embed(module, batch):
    if isinstance(module, SeparateBags):
        return module(batch)
    return module(batch | {"device": batch["device"].ids}).values()


def train(module, make_optimizer=SGD, steps=range(6), *, has_time=False):
    """Train with two backward passes and clipping in each step."""
    optimizer = make_optimizer(module.parameters())
    for step in steps:
        optimizer.zero_grad()
        for part in (2 * step, 2 * step + 1):
            if has_time:
                module.set_time(1_000 + 10 * part)
            pooled = embed(module, batch_of(part))
            targets = torch.randn(pooled.shape, generator=torch.Generator().manual_seed(part))
            (pooled - targets).square().sum().backward()
        nn.utils.clip_grad_norm_(module.parameters(), 3.0)
        optimizer.step()
    return module


def assert_same_embeddings(exported, expected):
    assert exported[0].dtype == expected[0].dtype
    assert exported[0].tolist() == expected[0].tolist()
    torch.testing.assert_close(exported[1], expected[1], rtol=1e-5, atol=1e-6)


def numbered(**options):
    """Return a collection in which the ID i of `a` is [i, 1], and that of `b` is [10 * i, 10]."""
    collection = EmbeddingBagCollection({"a": 2, "b": 2}, **options)
    weights = torch.tensor([[i, 1.0] for i in range(5)])
    collection.assign("a", range(5), weights)
    collection.assign("b", range(5), 10 * weights)
    return collection


@pytest.mark.parametrize(
    ("make_optimizer", "options"),
    [
        (SGD, {}),
        (partial(optim.Adagrad, lr=0.1, initial_accumulator_value=0.1), {"ttl_steps": 1}),
        (partial(optim.AdamW, lr=0.01, eps=1e-3, weight_decay=0.3), {}),
        (partial(optim.SparseAdam, lr=0.01, eps=1e-3), {"ttl_s": 25}),
        (SGD, {"min_count": 3, "filter_size": 4096}),
        (SGD, {"optimizer": "rowwise_adagrad", "lr": 0.3}),
    ],
)
def test_training_equals_that_of_separate_bags(make_optimizer, options):
    collection = EmbeddingBagCollection(FEATURES, mode=MODES, init_std=0, **options)
    separate = SeparateBags(init_std=0, **options)
    for module in (collection, separate):
        train(module, make_optimizer, has_time="ttl_s" in options)

    for name, bag in separate.bags.items():
        assert bag.export()[1].any()
        assert_same_embeddings(collection.export(name), bag.export())
    assert_same_embeddings(collection.export("history"), collection.export("item"))
    batch = batch_of(11)
    torch.testing.assert_close(embed(collection.eval(), batch), embed(separate.eval(), batch))


def test_the_example_in_the_docstring_runs():
    assert doctest.testmod(collection_module, verbose=False) == (0, 7)


def test_the_example_in_the_guide_runs():
    guide = (Path(__file__).parents[2] / "docs/guides/pytorch.md").read_text("utf-8")
    code = guide.split("### Many features at once")[1].split("```python")[1].split("```")[0]
    names = {}
    exec(code, names)  # noqa: S102
    assert names["pooled"].values().shape == (2, 96)


def test_features_of_one_size_have_one_table():
    assert len(list(EmbeddingBagCollection(FEATURES).parameters())) == 3


@pytest.mark.parametrize(
    "bags",
    [
        [[1, 2], [], [4]],
        [["1", "2"], [], ["4"]],
        Bags([1, 2, 4], offsets=[0, 2, 2]),
        Bags(torch.tensor([1, 2, 4], dtype=torch.int32), lengths=torch.tensor([2, 0, 1])),
        Bags([[1, 2], [], [4]], weights=[[1, 1], [], [1]]),
        KeyedJagged(None, [1, 2, 4], [2, 0, 1]),  # it has the methods of a JaggedTensor
        np.array([[1, 2], [0, 0], [0, 4]]),
    ],
)
def test_every_form_of_bags_gives_the_same_result(bags):
    pooled = numbered(padding_idx=0, mode={"b": "mean"})({"a": bags, "b": [1, 0, 3], "label": None})
    assert pooled.values().tolist() == [[3, 2, 10, 10], [0, 0, 0, 0], [4, 1, 30, 10]]


def test_offsets_can_include_the_last():
    bags = Bags([1, 2, 4], offsets=[0, 2, 3])
    pooled = numbered(include_last_offset=True)({"a": bags, "b": [1, 2]})
    assert pooled["a"].tolist() == [[3, 2], [4, 1]]


def test_a_keyed_jagged_tensor_may_have_other_keys_in_any_order():
    keys = ["b", "other", "a"]
    values = [1, 2, 9, 9, 3, 4, 1]
    lengths = [1, 1, 0, 2, 3, 0]
    pooled = numbered()(KeyedJagged(keys, values, lengths))
    assert pooled.values().tolist() == [[8, 3, 10, 10], [0, 0, 20, 10]]

    weighted = numbered()(KeyedJagged(keys, values, lengths, [2.0, 3, 0, 0, 1, 0.5, 0]))
    assert weighted.values().tolist() == [[5, 1.5, 20, 20], [0, 0, 60, 30]]


def test_padding_is_neither_counted_nor_trained():
    collection = numbered(padding_idx=0, mode="mean")
    optimizer = SGD(collection.parameters())
    pooled = collection({"a": [[0, 2, 4]], "b": [0]})
    pooled.values().sum().backward()
    optimizer.step()

    assert pooled.values().tolist() == [[3, 1, 0, 0]]
    assert collection.export("a")[0].tolist() == collection.export("b")[0].tolist() == [1, 2, 3, 4]


def test_weights_get_their_gradient():
    weights = torch.ones(1, 3, requires_grad=True)
    batch = {"a": Bags(np.array([[3, 0, 2]]), weights=weights), "b": [1]}
    numbered(padding_idx=0)(batch).values().sum().backward()
    assert weights.grad.tolist() == [[4, 0, 3]]


@pytest.mark.parametrize("batch", [{"a": [], "b": []}, {"a": [[], []], "b": [[], []]}])
def test_a_batch_may_have_no_ids(batch):
    collection = numbered()
    values = collection(batch).values()
    values.sum().backward()
    SGD(collection.parameters()).step()
    assert values.tolist() == [[0, 0, 0, 0]] * len(batch["a"])


def test_the_result_has_views_of_one_tensor():
    pooled = EmbeddingBagCollection(FEATURES)(batch_of(0))
    assert pooled.keys() == list(pooled) == list(pooled.to_dict()) == list(FEATURES)
    assert pooled.length_per_key() == [4, 3, 4, 4, 5]
    assert torch.equal(torch.cat([pooled[name] for name in FEATURES], 1), pooled.values())
    assert pooled["tags"].data_ptr() == pooled.values()[0, 4:].data_ptr()


# The compiler reads this attribute of every tensor that crosses a graph break.
@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor that is not a leaf")
def test_a_compiled_model_trains_its_collection():
    collection = numbered()

    @torch.compile(backend="eager")
    def loss(batch):
        pooled = collection(batch)
        return pooled["a"].sum() + pooled.values().sum()

    loss({"a": [[1, 2]], "b": [1]}).backward()
    SGD(collection.parameters()).step()
    assert collection.export("a")[1][1].tolist() == pytest.approx([0.8, 0.8])


def test_a_first_look_without_gradients_does_not_detach_a_feature():
    pooled = numbered()({"a": [1], "b": [2]})
    with torch.no_grad():
        pooled["a"].norm()
    assert pooled["a"].requires_grad


@pytest.mark.parametrize("ids", [[1], [[1, 2]]])
def test_the_result_can_be_changed_in_place_and_has_the_dtype_of_the_module(ids):
    collection = numbered().double()
    pooled = collection({"a": ids, "b": [2]})
    pooled.values().relu_().sum().backward()
    SGD(collection.parameters()).step()

    assert pooled.values().dtype == torch.float64
    assert collection.export("a")[1][1].tolist() == pytest.approx([0.9, 0.9])


@pytest.mark.parametrize("value", [7, "7", -7, 2**48, 2**63 + 5, "ada", "", "é" * 300])
def test_ids_have_the_feature_ids_of_a_job(value):
    assert parse_fids([value], 3).keys.tolist() == [make_fid(3, value)]


def test_strings_that_files_use_for_missing_values_are_distinct_ids():
    assert len(set(parse_fids(["", "null", "NaN", "None"], 1).keys.tolist())) == 4


@pytest.mark.parametrize(
    ("batches", "exported"),
    [
        ([[3, 1]], np.array([1, 3])),
        ([[3, -1, 2**60]], np.array([-1, 3, 2**60])),
        ([[2**63, 3]], np.array([3, 2**63], np.uint64)),
        ([["3", "10"]], np.array(["10", "3"], object)),
        ([["ada"], [3]], np.array(["3", "ada"], object)),
        ([[-2], [2**63]], np.array(["-2", str(2**63)], object)),
    ],
)
def test_export_returns_the_original_ids(batches, exported):
    collection = EmbeddingBagCollection({"a": 1, "b": 1})
    collection.assign("b", ["other"], [[1.0]])
    for ids in batches:
        collection.assign("a", ids, torch.ones(len(ids), 1))
    assert_same_embeddings(collection.export("a"), (exported, torch.ones(exported.size, 1)))


def load_copy(collection):
    loaded = EmbeddingBagCollection(FEATURES, min_count=2, filter_size=4096, ttl_steps=2)
    loaded.load_state_dict(collection.state_dict())
    return loaded


def unpickle_copy(collection):
    return pickle.loads(pickle.dumps(collection))  # noqa: S301


@pytest.mark.parametrize("duplicate", [load_copy, copy.deepcopy, unpickle_copy])
def test_a_copy_trains_on_like_the_original(duplicate):
    adagrad = partial(optim.Adagrad, lr=0.1)
    collection = EmbeddingBagCollection(FEATURES, min_count=2, filter_size=4096, ttl_steps=2)
    copied = duplicate(train(collection, adagrad, range(3)))
    for module in (collection, copied):
        train(module, adagrad, range(3, 5))

    for name in FEATURES:
        assert_same_embeddings(copied.export(name), collection.export(name))


@pytest.mark.parametrize("features", [{"a": 2, "b": 2, "new": 2, "more": "a"}, {"a": 2}])
def test_a_checkpoint_loads_after_features_were_added_or_removed_at_the_end(features):
    collection = EmbeddingBagCollection(features)
    collection.load_state_dict(numbered().state_dict())
    assert_same_embeddings(collection.export("a"), numbered().export("a"))


@pytest.mark.parametrize(
    "features", [{"b": 2, "a": 2}, {"a": 2, "new": 2}, {"a": 2, "b": 3}, {"a": 2, "b": "a"}]
)
def test_a_checkpoint_is_rejected_if_a_feature_would_get_other_embeddings(features):
    collection = EmbeddingBagCollection(features)
    with pytest.raises(SpecError, match=r"list the checkpoint's features \(a, b\) in that order"):
        collection.load_state_dict(numbered().state_dict(), strict=False)
    assert not collection.export("a")[0].size


def test_a_new_feature_never_gets_the_embeddings_of_one_that_was_removed_earlier():
    smaller = EmbeddingBagCollection({"a": 2})
    smaller.load_state_dict(numbered().state_dict())
    with pytest.raises(SpecError, match=r"list the checkpoint's features \(a, b\)"):
        EmbeddingBagCollection({"a": 2, "new": 2}).load_state_dict(smaller.state_dict())

    smaller.reset_parameters()
    EmbeddingBagCollection({"a": 2, "new": 2}).load_state_dict(smaller.state_dict())


def test_a_feature_of_a_new_size_is_added_without_strict_loading():
    collection = EmbeddingBagCollection({"a": 2, "b": 2, "new": 3})
    collection.load_state_dict(numbered().state_dict(), strict=False)
    assert_same_embeddings(collection.export("b"), numbered().export("b"))


def test_the_strings_of_expired_ids_are_freed():
    collection = EmbeddingBagCollection({"a": 1, "b": 1}, ttl_steps=1)
    optimizer = SGD(collection.parameters())
    for step in range(128):
        collection({"a": [f"user {step}"], "b": [2**60 + step]}).values().sum().backward()
        optimizer.step()

    assert sorted(collection.tables["dim_1"]._storage._strings.values()) == [
        str(2**60 + 127),
        "user 127",
    ]


def test_the_learning_rate_and_a_reset_apply_to_all_tables():
    collection = EmbeddingBagCollection(FEATURES, init_std=0, lr=1.0)
    collection.lr = 0.0
    train(collection, steps=[0])
    assert collection.lr == 0
    assert all(collection.export(name)[1].abs().max() < 1e-9 for name in FEATURES)

    collection.reset_parameters()
    assert not any(collection.export(name)[0].size for name in FEATURES)


@pytest.mark.parametrize(
    ("features", "options", "message"),
    [
        ({}, {}, "features must map"),
        (["a"], {}, "features must map"),
        ({1: 2}, {}, "not named by a string"),
        ({"a": 0}, {}, "'a' is 0; set it to an integer"),
        ({"a": 2, "b": "c", "c": "a"}, {}, "'b' is 'c'"),
        ({"a": 2}, {"mode": "max"}, "set it to sum or mean"),
        ({"a": 2}, {"mode": {"b": "sum"}}, "mode names 'b'"),
        ({"a": 2}, {"padding_idx": [0]}, "a single ID"),
        ({"a": 2}, {"min_count": 0}, "min_count is 0"),
    ],
)
def test_invalid_options_are_rejected(features, options, message):
    with pytest.raises(SpecError, match=message):
        EmbeddingBagCollection(features, **options)


@pytest.mark.parametrize(
    ("batch", "message"),
    [
        (torch.ones(2), "the input is a Tensor; pass a mapping"),
        ({"a": [1]}, "lacks the feature 'b'"),
        ({"a": [1], "b": [1, 2]}, "'b' has 2 bags, but 'a' has 1"),
        ({"a": [1], "b": [1.5]}, "feature 'b': IDs must be all integers"),
        ({"a": [1], "b": 1}, r"feature 'b': the input has shape \(\)"),
        ({"a": [1], "b": [b"\xff"]}, "not valid Unicode"),
        ({"a": [1], "b": Bags([1], [0], [1])}, "set only one of them"),
        ({"a": [1], "b": Bags([1], offsets=[1])}, "offsets must start at 0"),
        ({"a": [1], "b": Bags([1], offsets=[0, 2**63 - 1, -2])}, "never decrease"),
        ({"a": [1], "b": Bags([1], lengths=[2])}, "add up to the number of IDs, 1"),
        ({"a": [1], "b": Bags([1], lengths=[1, 1, -1])}, "lengths must be 0 or more"),
        ({"a": [1], "b": Bags([1], lengths=[1.0])}, "lengths must be integers"),
        ({"a": [1], "b": Bags([[1]], lengths=[1])}, "with lengths, pass them in one dimension"),
        ({"a": [1], "b": Bags([1], weights=[1, 2])}, "weights must have the IDs' shape"),
        ({"a": [1], "b": Bags([[1]], weights=[1])}, "one list for each bag"),
        ({"a": Bags([1], weights=[2.0]), "b": [1]}, "'a' has weights; set its mode to sum"),
        (KeyedJagged(["a", "b"], [1], [1], is_variable=True), "variable stride"),
        ({"a": torch.tensor([1])}, "lacks the feature 'b'"),
        ({"a": torch.tensor([1]), "b": torch.tensor([1, 2])}, "'b' has 2 bags, but 'a' has 1"),
        ({"a": torch.tensor([1]), "b": torch.tensor([True])}, "feature 'b': IDs must be integers"),
        ({"a": torch.tensor([1]), "b": torch.tensor([1]).to_sparse()}, "'b': IDs must be a dense"),
    ],
)
def test_invalid_input_is_rejected(batch, message):
    with pytest.raises((TypeError, ValueError), match=message):
        numbered(mode={"a": "mean"})(batch)


@pytest.mark.parametrize("ids", [[[1, 2, 1], [3, -4, 2**62]], [[], []]])
def test_tensors_of_single_ids_equal_lists(ids):
    collection = EmbeddingBagCollection({"a": 2, "b": 2})
    a, b = torch.tensor(ids, dtype=torch.int64)
    from_tensors = collection({"b": b, "other": None, "a": a})
    from_lists = collection({"a": ids[0], "b": ids[1]})
    assert torch.equal(from_tensors.values(), from_lists.values())


def test_export_and_assign_check_their_arguments():
    collection = numbered(padding_idx=0)
    with pytest.raises(ValueError, match="'c' is no feature; choose one of a, b"):
        collection.export("c")
    with pytest.raises(ValueError, match=r"weights must have shape \(2, 2\)"):
        collection.assign("a", [0, 1], torch.ones(1, 2))
