"""What a server chooses to show: each once, by chance that a request decides, with the probability of having done so."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest
import xxhash

from tests.serving.world import CONTEXT, DEADLINE_S, make_world
from trilith.base.clock import ManualClock
from trilith.model.features import Categorical, FeatureSpec, MultiValued
from trilith.model.models.registry import build_model
from trilith.ps.block.merge import merge_blocks
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.messages import Push, RowGradients
from trilith.ps.optimizers import AdaGrad, FtrlProximal, Kalman, Sgd, SplitAdaGrad
from trilith.ps.shard.shard import Shard
from trilith.ps.shard.spec import ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table.spec import SlotPolicy, TableSpec
from trilith.serving.client import PredictClient
from trilith.serving.config import ImpressionSettings
from trilith.serving.errors import BadRequestError, ConfigError, RequestRefusedError
from trilith.serving.exploration import policies
from trilith.serving.exploration.policies import (
    EpsilonGreedy,
    Explore,
    Optimistic,
    Thompson,
    Ucb,
    sample_slate,
)
from trilith.serving.predict.predictor import Predictor
from trilith.serving.predict.query import Query
from trilith.serving.replica.evidence import evidence_table_name
from trilith.serving.replica.served_blocks import build_replica
from trilith.serving.server.impressions import ImpressionSink
from trilith.serving.server.server import PredictServer

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import U64
    from trilith.ps.optimizers import Optimizer
    from trilith.serving.exploration.policies import Policy

LOGITS = np.array([0.0, 0.3, -0.5, 0.2, -1.0])
DEVIATIONS = np.array([0.5, 0.05, 1.0, 0.3, 0.02])
SPEC = FeatureSpec((Categorical("user", "user", 1), MultiValued("tags", "tags", 2, pooling="mean")))


@pytest.mark.parametrize("share", [None, 0.4])
@pytest.mark.parametrize("policy", [Optimistic(), Thompson(), Ucb(), EpsilonGreedy(0.3)])
def test_propensities_match_empirical_choice_frequencies(policy: Policy, share) -> None:
    """The second choice as well, given the first."""
    slates = [
        sample_slate(Explore(policy, 2), LOGITS, DEVIATIONS, str(i), share) for i in range(2_000)
    ]
    reported = {
        tuple(slate.candidates[:k].tolist()): float(slate.propensities[k - 1])
        for slate in slates
        for k in (1, 2)
    }
    found = Counter(tuple(slate.candidates[:k].tolist()) for slate in slates for k in (1, 2))
    for choices, propensity in reported.items():
        tries = len(slates) if len(choices) == 1 else found[choices[:1]]
        deviation = np.sqrt(propensity * (1 - propensity) / tries)
        assert abs(found[choices] / tries - propensity) < 4 * deviation + 0.002, choices


@pytest.mark.parametrize("n", [6, 1_500])
@pytest.mark.parametrize("spread", [0.0, 1.0])
def test_the_default_policy_follows_its_formula(n, spread) -> None:
    rng = np.random.default_rng(n)
    for request in range(20):
        logits, deviations = rng.integers(40, 43, n) * 1.0, spread * rng.random(n)
        slate, left = sample_slate(Explore(places=4), logits, deviations, str(request)), [*range(n)]
        for candidate, propensity in zip(slate.candidates, slate.propensities, strict=True):
            bounds = (logits + policies.DEVIATIONS * deviations)[left]
            temperature = max(policies.TEMPERATURE * deviations[left][bounds.argmax()], 1e-6)
            soft = np.exp((bounds - bounds.max()) / temperature)
            best = logits[left] == logits[left].max()
            g, e = policies.GREEDY_SHARE, policies.UNIFORM_SHARE
            expected = (1 - g - e) * soft / soft.sum() + g * best / best.sum() + e / len(left)
            assert propensity == pytest.approx(expected[left.index(candidate)])
            left.remove(candidate)


@pytest.mark.parametrize("seed", [0, 1], ids=["impression sample", "traffic split"])
def test_random_slate_assignment_is_independent_of_other_request_id_hashes(seed) -> None:
    ids = [str(i) for i in range(4_000) if xxhash.xxh3_64_intdigest(b"%d" % i, seed) < 1 << 62]
    are_random = [
        sample_slate(Explore(), LOGITS, DEVIATIONS, request_id, 0.25).is_random
        for request_id in ids
    ]
    assert np.mean(are_random) == pytest.approx(0.25, abs=0.05)


@pytest.mark.parametrize("policy", [Optimistic(), Thompson(), Ucb(2.0), EpsilonGreedy(0.5)])
def test_slate_has_no_duplicates_and_is_deterministic_per_request(policy: Policy) -> None:
    for places in (1, 3, 9):
        slate, again = (
            sample_slate(Explore(policy, places), LOGITS, DEVIATIONS, "request 7") for _ in range(2)
        )
        assert len(set(slate.candidates.tolist())) == len(slate.candidates) == min(places, 5)
        assert slate.candidates.tolist() == again.candidates.tolist()
        assert slate.scores.tolist() == again.scores.tolist()


@pytest.mark.parametrize(
    ("policy", "candidates", "propensities"),
    [
        (Thompson(), [3, 1, 0, 2, 4], [0.26039, 0.57108, 0.66687, 0.69268, 1]),
        (EpsilonGreedy(0.5), [3, 1, 2, 0, 4], [0.1, 0.625, 1 / 6, 0.75, 1]),
    ],
)
def test_request_id_gives_the_same_slate_as_in_earlier_releases(
    policy, candidates, propensities
) -> None:
    slate = sample_slate(Explore(policy, 5), LOGITS, DEVIATIONS, "request 7")
    assert slate.candidates.tolist() == candidates
    assert slate.propensities == pytest.approx(propensities, rel=1e-4)


def test_confidence_bounds_favor_uncertain_items() -> None:
    slate = sample_slate(Explore(Ucb(2.0), 2), LOGITS, DEVIATIONS, "")
    assert slate.candidates.tolist() == [2, 0]
    assert slate.propensities.tolist() == [1.0, 1.0]
    assert slate.greedy.tolist() == [False, False]


@pytest.mark.parametrize(
    "make",
    [
        lambda: Ucb(-1.0),
        lambda: Ucb(0.0),
        lambda: Optimistic(float("nan")),
        lambda: EpsilonGreedy(1.1),
        lambda: Explore(Thompson(), 0),
    ],
)
def test_invalid_policies_are_rejected(make: Callable[[], object]) -> None:
    with pytest.raises(ConfigError):
        make()


def fids(*low: int, slot: int = 1) -> U64:
    return np.array(low, np.uint64) | np.uint64(slot << 48)


def shard_of(optimizer: Optimizer) -> Shard:
    slots = (SlotPolicy(1, ttl_s=100), SlotPolicy(2))
    table = TableSpec("embedding", 1, optimizer, slots=slots, serves_evidence=True)
    return Shard(ShardSpec("clicks", (table,), (DenseSpec("linear", (1,), Sgd()),)))


def push_gradients(shard: Shard, wanted: U64, times: int) -> None:
    """Gradients of 0.5, so many times each."""
    begin = shard.positions().get("p", 0)
    for offset in range(begin, begin + times):
        counts = np.ones(len(wanted), np.uint32)
        grads = np.full((len(wanted), 1), 0.5 * (-1) ** offset, np.float32)
        rows = {"embedding": RowGradients(wanted, grads, counts)}
        shard.push(Push((Span("p", offset, offset + 1),), 1_000_000, 0, rows))


@pytest.mark.parametrize(
    "optimizer",
    [
        FtrlProximal(),
        AdaGrad(),
        SplitAdaGrad(linear_weights=1),
        Kalman(redundancy=0.0, forgetting=0.0),
    ],
)
def test_replicas_receive_the_uncertainty_statistics_of_each_row(optimizer: Optimizer) -> None:
    """By blocks, and by a base."""
    shard = shard_of(optimizer)
    first = build_replica([shard.spec], ManualClock(0))
    push_gradients(shard, fids(1, 2), 1)
    blocks = [shard.seal(0)]
    push_gradients(shard, fids(2), 7)
    blocks.append(shard.seal(0))
    for block in blocks:
        first.apply(block)
    other = build_replica([shard.spec], ManualClock(0))
    other.apply(shard.export(0))
    merged = build_replica([shard.spec], ManualClock(0))
    merged.apply(merge_blocks(blocks))
    for replica in (first, other, merged):
        found = replica.read({evidence_table_name("embedding"): fids(1, 2, 3)})
        # A quarter an example: the square of its gradient.
        np.testing.assert_allclose(
            found.rows[evidence_table_name("embedding")][:, 0], [0.25, 2.0, 0.0], rtol=1e-4
        )
        assert replica.stats().rows == 2


def predictor_of(shard: Shard) -> Predictor:
    replica = build_replica([shard.spec], ManualClock(0))
    replica.apply(shard.seal(0))
    return Predictor(
        SPEC, lambda: build_model("logistic", SPEC.layout, {}), replica, ManualClock(0)
    )


def query(*tags: list[int], user: int = 1) -> Query:
    candidates = pa.RecordBatch.from_pydict({"tags": pa.array(tags, pa.list_(pa.int64()))})
    return Query(candidates, pa.RecordBatch.from_pydict({"user": [user]}), 0)


def test_prediction_uncertainty_falls_with_more_training_examples() -> None:
    """Log-odds vary by 2 before anything is known, half of it for each feature; a mean of values by less."""
    shard = shard_of(Kalman(fields=2, redundancy=0.0, forgetting=0.0))
    push_gradients(shard, np.concatenate([fids(1), fids(5, slot=2)]), 12)
    predictor = predictor_of(shard)
    found = predictor.explore(query([5], [6], [5, 6], []), Explore(Ucb(1.0), 4), "")
    known = 1 / (1 + 12 / 4)
    assert found.deviations is not None
    np.testing.assert_allclose(
        found.deviations**2, [2 * known, known + 1, known + (known + 1) / 4, known], rtol=1e-3
    )
    with pytest.raises(ValueError, match="between 0 and 1"):
        found.interval(80)
    low, high = found.interval(0.8)
    assert (low < found.probabilities).all()
    assert (found.probabilities < high).all()
    # Which of them is the best, the user has no say in: the last has nothing of its own that could be unknown.
    assert found.slate is not None
    assert found.slate.candidates.tolist() == [1, 2, 0, 3]


@pytest.mark.system
def test_only_epsilon_greedy_explores_without_uncertainty_estimates() -> None:
    world = make_world()
    with (
        PredictServer(world.predictor, world.clock) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        items: list[dict[str, Any]] = [{"item_id": item} for item in range(5)]
        with pytest.raises(RequestRefusedError, match="uncertainty: true"):
            client.predict(CONTEXT, items, explore=Explore(Thompson()))
        found = client.predict(CONTEXT, items, explore=Explore(EpsilonGreedy(0.0), 2))
        assert found.slate is not None
        assert found.slate.candidates.tolist() == (-found.probabilities).argsort()[:2].tolist()
        with pytest.raises(ValueError, match=r"serve\.uncertainty"):
            found.interval(0.8)
        assert client.predict(CONTEXT, items).slate is None


@pytest.mark.system
def test_impressions_record_the_chosen_items_and_their_propensities() -> None:
    shard = shard_of(Kalman(fields=2))
    push_gradients(shard, fids(1), 3)
    written = list[pa.RecordBatch]()
    sink = ImpressionSink(ImpressionSettings(top=1), written.append)
    tags: list[dict[str, Any]] = [{"tags": [tag]} for tag in range(6)]
    with (
        PredictServer(predictor_of(shard), ManualClock(0), impressions=sink) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        found = client.predict({"user": 1}, tags, explore=Explore(Thompson(), 3))
        again = client.predict(
            {"user": 1}, tags, explore=Explore(Thompson(), 3), request_id=found.request_id
        )
        client.predict({"user": 1}, tags, request_id="plain")
    rows = [row for batch in written for row in batch.to_pylist()]
    assert found.slate is not None
    assert again.slate is not None
    assert found.slate.candidates.tolist() == again.slate.candidates.tolist()
    explored = [row for row in rows if row["request_id"] == found.request_id][:3]
    assert [row["item"] for row in explored] == found.slate.candidates.tolist()
    assert [row["position"] for row in explored] == [0, 1, 2]
    for column, values in (
        ("propensity", found.slate.propensities),
        ("sampled_score", found.slate.scores),
    ):
        assert [row[column] for row in explored] == pytest.approx(values.tolist(), rel=1e-5)
    assert all(row["greedy_score"] >= row["score"] for row in explored)
    [plain] = [row for row in rows if row["request_id"] == "plain"]
    assert plain["propensity"] == 1.0
    assert "sampled_score" not in plain


@pytest.mark.parametrize("policy", [EpsilonGreedy(0.0), Ucb(2.0)])
@pytest.mark.parametrize("random_share", [None, 0.5])
def test_a_long_ranking_equals_the_kernels_slate_without_scanning(
    policy, random_share, monkeypatch
) -> None:
    random = np.random.default_rng(0)
    logits = random.integers(-9, 9, 300) / 4  # many candidates tie
    deviations = random.integers(0, 4, 300) / 4

    def slates():
        return [
            sample_slate(Explore(policy, places), logits, deviations, f"r{number}", random_share)
            for number in range(8)
            for places in (65, 300)
        ]

    with monkeypatch.context() as patch:
        patch.setattr(policies, "_MOST_SCANNED_PLACES", 300)
        scanned = slates()
    monkeypatch.setattr(policies, "fill_slate", pytest.fail)

    assert any(slate.is_random for slate in scanned) == bool(random_share)
    for expected, ranked in zip(scanned, slates(), strict=True):
        for name in expected.__slots__:
            np.testing.assert_array_equal(getattr(ranked, name), getattr(expected, name))


@pytest.mark.parametrize("policy", [EpsilonGreedy(0.1), Optimistic(), Thompson()])
def test_a_random_policy_rejects_too_many_places_of_too_many_candidates(policy) -> None:
    with pytest.raises(BadRequestError, match=r"1,001 places among 10,000 .* 10,000,000"):
        sample_slate(Explore(policy, 1_001), np.zeros(10_000), np.ones(10_000), "r")
