"""A model in parts: answers are those of a replica that holds all of it, whatever its kind."""

from __future__ import annotations

import random
import threading
from functools import partial
from typing import TYPE_CHECKING

import grpc
import numpy as np
import pytest

from tests.model.pipelines import pipeline_of
from tests.serving.parts import FM, SHARDS, PartChild, PartedModel, PartServers, apply
from tests.serving.world import DEADLINE_S, NOW_US, SPEC, TABLE, wait_until_used
from trilith.base.clock import ManualClock
from trilith.model.labeling.heads import Head, HeadsLoss
from trilith.model.models.registry import build_model
from trilith.serving import rows_pb2 as pb
from trilith.serving import rows_pb2_grpc as pb_grpc
from trilith.serving.client import PredictClient
from trilith.serving.config import ServingConfig
from trilith.serving.errors import ConfigError, PartAwayError, PartBusyError
from trilith.serving.predict.query import QueryRules, read_query
from trilith.serving.replica.freshness import ModelVersion, ShardVersion
from trilith.serving.replica.shard_set import make_shard_router
from trilith.serving.requests import packed_request
from trilith.serving.server.server import PredictServer
from trilith.serving.sharded.part import Part
from trilith.serving.sharded.rows_service import RowsServer
from trilith.serving.sharded.version_rules import (
    FollowedVersions,
    OneVersion,
    SpreadingVersions,
    oldest_version,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import U64
    from trilith.model.model import Model
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.prediction import Prediction
    from trilith.serving.replica.weights import ModelWeights


def _torch() -> Model:
    pytest.importorskip("torch")
    return build_model("torch", SPEC.layout, {"module": "tests.model.modules:OneLayer", "dim": 3})


def _two_label_model(experts: int | None = None) -> Model:
    heads = Head("click"), Head("buy")
    options = {"dim": 4, "hidden": [8], "experts": experts}
    model = build_model("deepfm", SPEC.layout, options, [head.name for head in heads])
    return pipeline_of(model, SPEC.layout, 0.0, HeadsLoss(heads))


KINDS: dict[str, Callable[[], Model]] = {
    "logistic": partial(build_model, "logistic", SPEC.layout),
    "fm": FM,
    "deepfm": partial(build_model, "deepfm", SPEC.layout, {"dim": 4, "hidden": [8]}),
    "dcn": partial(build_model, "dcn", SPEC.layout, {"dim": 4, "hidden": [8]}),
    "heads": _two_label_model,
    "experts": partial(_two_label_model, experts=2),
    "torch": _torch,
}


@pytest.fixture(scope="module")
def model() -> PartedModel:
    return PartedModel(KINDS["fm"])


def _sample_prediction(predictor: Predictor) -> Prediction:
    """A prediction of known and unknown ids."""
    request = packed_request(
        {"user_id": 3, "position": 1, "country": "SE"},
        {"item_id": list(range(0, 100, 3)), "price": [1.5] * 34},
    )
    return predictor.predict(read_query(request, QueryRules(predictor.fields, 100), NOW_US))


@pytest.mark.system
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("own", [None, Part(2, 3)])
def test_responses_match_an_unpartitioned_replica(kind: str, own: Part | None) -> None:
    """Bit for bit, also where the replica that answers holds a part itself."""
    model = PartedModel(KINDS[kind])
    whole = apply(model.replica(), model.blocks(1))
    with PartServers(model, 3) as servers:
        servers.apply(model.blocks(1))
        front = servers.make_front_replica(model.blocks(1), own)
        expected, found = (
            _sample_prediction(model.predictor(replica)) for replica in (whole, front)
        )
    assert found.probabilities.tobytes() == expected.probabilities.tobytes()
    assert found.heads.keys() == expected.heads.keys()
    assert (found.version, found.staleness_s) == (expected.version, expected.staleness_s)
    assert found.unknown_fids == expected.unknown_fids
    assert found.unknown_fids[TABLE] > 0


def test_each_row_is_in_exactly_one_serving_shard_also_after_a_snapshot() -> None:
    model = PartedModel(KINDS["fm"], rows=5_000)
    parts = [Part(number, 4) for number in range(1, 5)]
    fed = [apply(model.replica(part.buckets), model.blocks(1)) for part in parts]
    seeded = [model.replica(part.buckets) for part in parts]
    for replica in seeded:
        replica.reshard([[base] for base in model.blocks(1, base=True)])
    for replicas in (fed, seeded):
        rows = [replica.stats().rows for replica in replicas]
        assert sum(rows) == len(model.fids)
        assert max(rows) < 1.1 * len(model.fids) / len(parts)


@pytest.mark.parametrize("text", ["0/4", "5/4", "1/0", "half", "1/2000", ""])
def test_invalid_serving_shard_spec_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="part"):
        Part.parse(text)


@pytest.mark.system
def test_rows_are_never_torn_or_older_than_the_response_version(model: PartedModel) -> None:
    """While parts apply blocks, each at its own pace."""
    with PartServers(model, 2) as servers:
        servers.apply(model.uniform_blocks(1))
        front = servers.make_front_replica(model.uniform_blocks(1))
        requested, seen = {TABLE: model.fids}, set[float]()
        shard_of = make_shard_router(SHARDS)(model.fids)
        replicas = [front.held, *servers.replicas]
        last = 60

        def learn() -> None:
            rng = random.Random(1)  # noqa: S311
            behind = [replica for replica in replicas for _ in range(2, last + 1)]
            rng.shuffle(behind)
            epochs = dict.fromkeys(map(id, replicas), 1)
            for replica in behind:
                epochs[id(replica)] += 1
                apply(replica, model.uniform_blocks(epochs[id(replica)]))

        learner = threading.Thread(target=learn)
        learner.start()
        is_over = False
        while not is_over:
            is_over = not learner.is_alive()
            found = front.read(requested)
            rows = found.rows[TABLE]
            assert (rows == rows[:, :1]).all()
            at_least = np.array([shard.epoch for shard in found.version.shards])[shard_of]
            assert (rows[:, 0] >= at_least).all()
            seen.update(rows[:, 0].tolist())
    assert {shard.epoch for shard in found.version.shards} == {last}
    assert len(seen) > 1


@pytest.mark.system
def test_no_request_fails_while_each_serving_shard_has_one_replica(model: PartedModel) -> None:
    """One of two is killed in the middle of anything; once both are away, the answer says which part."""
    with PartServers(model, 2) as servers, PartChild() as child:
        servers.apply(model.blocks(1))
        front = servers.make_front_replica(model.blocks(1), more={2: [child.target]})
        expected = _sample_prediction(model.predictor(apply(model.replica(), model.blocks(1))))
        predictor = model.predictor(front)
        killer = threading.Thread(target=child.kill)
        more = 50
        while more:
            assert (
                _sample_prediction(predictor).probabilities.tobytes()
                == expected.probabilities.tobytes()
            )
            if not killer.is_alive():  # not begun, or done
                more -= 1
                if more == 25:
                    killer.start()
        servers.servers[1].stop(0.0)
        with pytest.raises(PartAwayError, match="cannot read part 2/2 of the model"):
            _sample_prediction(predictor)


@pytest.mark.system
def test_overloaded_serving_shard_is_reported_as_busy_and_not_unavailable(
    model: PartedModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So that clients ask others at once, and come back to this server soon."""
    config = ServingConfig(threads=1, max_concurrent_requests=1)
    with PartServers(model, 1, config=config) as servers:
        servers.apply(model.blocks(1))
        front = servers.make_front_replica(model.blocks(1))
        [held] = servers.replicas
        entered, resume, read = threading.Event(), threading.Event(), held.read

        def slow(fids: Mapping[str, U64], **options: bool) -> ModelWeights:
            entered.set()
            assert resume.wait(DEADLINE_S)
            return read(fids, **options)

        monkeypatch.setattr(held, "read", slow)
        first = threading.Thread(target=front.read, args=({TABLE: model.fids},))
        first.start()
        assert entered.wait(DEADLINE_S)
        with pytest.raises(PartBusyError, match=r"part 1/1 .* RESOURCE_EXHAUSTED"):
            front.read({TABLE: model.fids})
        resume.set()
        first.join()


@pytest.mark.system
def test_server_starts_even_if_a_serving_shard_fails_during_warm_up(
    model: PartedModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    with PartServers(model, 1) as servers:
        servers.apply(model.blocks(1))
        front = servers.make_front_replica(model.blocks(1))
        server = PredictServer(model.predictor(front), ManualClock(NOW_US))
        tries, warm_up_model = (
            [PartAwayError("gone"), PartBusyError("full")],
            server._own_handlers.warm_up_model,
        )

        def fail_twice(*, once: bool = False) -> None:
            if tries:
                raise tries.pop()
            warm_up_model(once=once)

        monkeypatch.setattr(server._own_handlers, "warm_up_model", fail_twice)
        with server, PredictClient(server.target, timeout_s=DEADLINE_S) as client:
            wait_until_used(client, server.target)
        assert not tries


@pytest.mark.system
def test_server_with_the_wrong_serving_shard_is_not_read(model: PartedModel) -> None:
    with PartServers(model, 2) as servers:
        servers.apply(model.blocks(1))
        servers.servers.reverse()
        front = servers.make_front_replica(model.blocks(1))
        with pytest.raises(PartAwayError, match="holds part 2/2, not 1/2; check the addresses"):
            _sample_prediction(model.predictor(front))


def _version(*shards: tuple[int, int], name: str = "m") -> ModelVersion:
    """Of shards at (generation, epoch)."""
    return ModelVersion(name, tuple(ShardVersion(i, g, e, e, e) for i, (g, e) in enumerate(shards)))


def test_old_generation_is_accepted_only_during_the_grace_period() -> None:
    clock = ManualClock()
    rule = SpreadingVersions("m", clock, spreading_s=5.0)
    old, new = _version((1, 9), (1, 9)), _version((1, 9), (2, 10))
    assert rule.rejection_reason(old) is None
    assert rule.rejection_reason(new) is None
    clock.advance_s(4)
    assert rule.rejection_reason(old) is None
    clock.advance_s(2)
    assert "still at generation 1 of shard 1" in (rule.rejection_reason(old) or "")
    assert rule.rejection_reason(new) is None
    assert rule.rejection_reason(_version((1, 9))) is None  # replicas change over to other shards
    rule.pause(paused=True)
    assert rule.rejection_reason(old) is None
    rule.pause(paused=False)
    assert rule.rejection_reason(new) is None
    assert rule.rejection_reason(old) is None
    clock.advance_s(6)
    assert rule.rejection_reason(old) is not None
    assert "job files differ" in (rule.rejection_reason(_version((2, 10), name="other")) or "")


def test_a_followed_model_may_revert_to_an_old_generation_only_while_it_is_held(
    model: PartedModel,
) -> None:
    clock = ManualClock()
    replica = model.replica()
    rule = FollowedVersions(replica, clock)
    old = _version((1, 9), name=replica.model)
    assert rule.rejection_reason(_version((2, 10), name=replica.model)) is None
    clock.advance_s(60)
    assert rule.rejection_reason(old) is not None
    replica.is_held = True
    assert rule.rejection_reason(old) is None


def test_serving_shard_at_a_different_checkpoint_is_rejected() -> None:
    rule = OneVersion(_version((1, 9), (1, 9)))
    assert rule.rejection_reason(_version((1, 9), (1, 9))) is None
    assert "epoch 8 to 9, but this server serves 9" in (
        rule.rejection_reason(_version((1, 8), (1, 9))) or ""
    )


def test_response_version_is_the_oldest_version_of_each_shard() -> None:
    versions = [_version((1, 9), (2, 3)), _version((2, 1), (1, 9)), _version((1, 9), (1, 8))]
    assert oldest_version(versions) == _version((1, 9), (1, 8))
    assert oldest_version([_version((1, 5), (1, 5)), _version((2, 4))]) == _version((2, 4))


@pytest.mark.system
@pytest.mark.parametrize(
    ("tables", "said"),
    [
        ([pb.WantedRows(table="other")], "unknown table 'other'"),
        (
            [pb.WantedRows(table=TABLE, fids=b"123")],
            "3 bytes of feature IDs, which is not a whole number",
        ),
        ([pb.WantedRows(table=TABLE)] * 2, "is requested twice"),
    ],
)
def test_a_malformed_request_for_rows_is_rejected(
    model: PartedModel, tables: list[pb.WantedRows], said: str
) -> None:
    part = Part(1, 2)
    replica = apply(model.replica(part.buckets), model.blocks(1))
    with (
        RowsServer(replica, part, ServingConfig()) as server,
        grpc.insecure_channel(server.target) as channel,
    ):
        request = pb.ReadRowsRequest(part=1, parts=2, tables=tables)
        with pytest.raises(grpc.RpcError, match=said) as rejected:
            pb_grpc.RowsStub(channel).Read(request, timeout=DEADLINE_S)
        assert rejected.value.code() is grpc.StatusCode.INVALID_ARGUMENT
