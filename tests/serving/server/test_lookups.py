"""Lookups return the rows that training would read, for the listed features only, over gRPC and HTTP."""

from __future__ import annotations

import base64
from contextlib import contextmanager
from dataclasses import replace

import numpy as np
import polars as pl
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.serving.parts import FM, PartedModel, PartServers, apply
from tests.serving.world import (
    DEADLINE_S,
    DIM,
    MODEL,
    NOW_US,
    SEED,
    SPEC,
    TABLE,
    TABLE_SPEC,
    block,
    make_model,
)
from tests.web import Web
from trilith.base.clock import ManualClock
from trilith.base.rpc.tokens import TokenSource
from trilith.model.columns.computed import ComputedColumn
from trilith.model.columns.missing import MissingStrings
from trilith.model.features import Categorical, FeatureSpec
from trilith.model.fids import make_fid
from trilith.ps.admission import AdmitAfter, AdmitAll
from trilith.ps.deletions import Deletions
from trilith.ps.table.spec import SlotPolicy
from trilith.ps.table.table import Table
from trilith.serving import predict_pb2 as pb
from trilith.serving.client import PredictClient
from trilith.serving.config import ImpressionSettings, ServingConfig
from trilith.serving.embeddings import parse_embeddings, serialize_embeddings, serialize_lookup
from trilith.serving.errors import (
    BadRequestError,
    BusyError,
    FeatureValueError,
    NotReadyError,
    RequestRefusedError,
    TooLargeError,
)
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.row_store import ServingTable, TableStores
from trilith.serving.server.impressions import ImpressionSink
from trilith.serving.server.lookups import Lookups
from trilith.serving.server.server import PredictServer
from trilith.serving.server.traffic_split import TrafficSplit
from trilith.serving.sharded.part import Part
from trilith.serving.starting import http_url

pytestmark = pytest.mark.system

CLOCK = ManualClock(NOW_US + 1_000_000)
ITEM_SLOT = 3
NOW_S = NOW_US // 1_000_000


def item_fids(ids):
    return np.array([make_fid(ITEM_SLOT, value) for value in ids], np.uint64)


def update_with(ids, epoch=1, seen_s=NOW_S):
    """A block with a random row for each of these items."""
    update = block(epoch)
    weights = np.random.default_rng(epoch).normal(size=(len(ids), 1 + DIM)).astype(np.float32)
    rows = replace(
        update.tables[TABLE],
        fids=item_fids(ids),
        weights=weights,
        last_seen_s=np.full(len(ids), seen_s, np.uint32),
        state=np.zeros((len(ids), 0), np.float32),
    )
    return replace(update, tables={TABLE: rows})


def predictor_with(update, table=TABLE_SPEC, spec=SPEC, name=MODEL):
    replica = Replica(MODEL, {TABLE: TableStores(ServingTable(table, SEED))}, CLOCK)
    if update is not None:
        replica.apply(replace(update, base=True))
    return Predictor(spec, make_model, replica, CLOCK, name=name)


def shard_table(update, table=TABLE_SPEC):
    """The table of a shard that has the rows of a block."""
    rows = update.tables[TABLE]
    trained = Table(table, seed=SEED)
    trained.upsert(rows.fids, rows.weights, rows.state, rows.last_seen_s)
    trained.set_clock(NOW_S)
    return trained


def look_up(predictor, ids):
    request = pb.LookupRequest.FromString(serialize_lookup("item", ids))
    return Lookups(predictor, ["item"], 10_000, CLOCK).read(request)


def rows_of(result):
    return np.hstack([result.weights, result.embeddings])


def deletion_of(*items):
    return Deletions(version=1, ids={"item_id": np.array(items, np.uint64)})


@contextmanager
def served(predictor, impressions=None, token=None, **settings):
    config = ServingConfig(**{"http_port": 0, "lookup": ("item", "tags"), **settings})
    with (
        PredictServer(predictor, CLOCK, config, impressions) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S, token=token) as client,
    ):
        yield server, client, Web(http_url(server))


KNOWN = [0, 7, -5, 1 << 48, (1 << 64) - 2, 1 << 70, "lamp", "ä", None]
UPDATE = update_with(KNOWN)
_INTEGERS = st.sampled_from(KNOWN[:6]) | st.integers(-(1 << 65), 1 << 65)
_STRINGS = st.sampled_from(["lamp", "ä", "7", "7.0", "07", "-5", "", "NULL"]) | st.text(max_size=3)


@pytest.fixture(scope="module")
def clients():
    with served(predictor_with(UPDATE)) as (_, client, web):
        yield client, web


@given(st.lists(_INTEGERS) | st.lists(_STRINGS, max_size=40) | st.lists(_INTEGERS | _STRINGS))
def test_every_protocol_returns_the_rows_of_the_shard(clients, ids):
    client, web = clients
    trained = shard_table(UPDATE)
    expected = trained.pull(item_fids(ids))
    found = trained.contains(item_fids(ids)).tolist()

    result = client.lookup("item", ids)
    np.testing.assert_array_equal(result.weights, expected[:, :1], strict=True)
    np.testing.assert_array_equal(result.embeddings, expected[:, 1:], strict=True)
    assert result.found.tolist() == found

    plain = web.send_unchecked("/v1/lookup", {"feature": "item", "ids": ids}).body
    assert plain["found"] == found
    assert plain.get("weights", []) == expected[:, :1].tolist()
    assert plain.get("embeddings", []) == expected[:, 1:].tolist()

    packed = web.send_unchecked("/v1/lookup", {"feature": "item", "ids": ids, "base64": True}).body
    assert base64.b64decode(packed.get("embeddings_base64", "")) == expected[:, 1:].tobytes()
    assert "embeddings" not in packed


@pytest.mark.parametrize(
    ("ids", "found"),
    [
        (7, [True]),
        ("lamp", [True]),
        (None, [True]),
        (range(6, 8), [False, True]),
        ([7.0, 7.5, None, np.int8(7)], [True, False, True, True]),
        (np.array([7, 8, -5], np.int32), [True, False, True]),
        (np.array([7, 8, 0, 8], ">i8")[::2], [True, True]),
        (np.array([(1 << 64) - 2, 1 << 63], np.uint64), [True, False]),
        (np.array([7.0, 8.0]), [True, False]),
        (np.array(["lamp", "desk"]), [True, False]),
        (np.array([], np.int64), []),
        (np.ma.array([8, 8], mask=[False, True]), [False, True]),
        (pl.Series([(1 << 64) - 2, None], dtype=pl.UInt64), [True, True]),
        (pa.array([8, 7]), [False, True]),
        (pa.array([8, None, 1 << 48]), [False, True, True]),
        (pa.chunked_array([["desk"], ["lamp"]]), [False, True]),
    ],
)
def test_ids_may_have_any_usual_type(clients, ids, found):
    assert clients[0].lookup("item", ids).found.tolist() == found


@pytest.mark.parametrize("ids", [np.zeros((2, 2), int), [[1, 2]], {"a": 1}, ["\ud800"]])
def test_ids_that_cannot_be_sent_are_reported_with_their_feature(clients, ids):
    with pytest.raises(FeatureValueError, match="feature 'item'"):
        clients[0].lookup("item", ids)


@pytest.mark.parametrize(
    ("feature", "message"), [([7], "must be strings"), ("\ud800", "not valid Unicode")]
)
def test_a_feature_name_that_cannot_be_sent_is_reported(clients, feature, message):
    with pytest.raises(BadRequestError, match=message):
        clients[0].lookup(feature, "item")


@pytest.mark.parametrize("count", [0, 1, 5_000])
def test_a_response_is_the_same_after_protobuf_has_reordered_it(count):
    sent = look_up(predictor_with(UPDATE), np.arange(count))
    body = serialize_embeddings(sent)
    for message in (body, pb.LookupResponse.FromString(body).SerializeToString()):
        received = parse_embeddings(message)
        np.testing.assert_array_equal(rows_of(received), rows_of(sent), strict=True)
        np.testing.assert_array_equal(received.found, sent.found, strict=True)
        assert (received.model, received.staleness_s) == (MODEL, 1.0)


def test_each_response_has_the_current_version():
    predictor = predictor_with(UPDATE)
    with served(predictor) as (_, client, _):
        assert client.lookup("item", 7).version.shards[0].epoch == 1
        predictor.replica.apply(update_with([7], epoch=2))
        assert client.lookup("item", 7).version.shards[0].epoch == 2


def test_another_models_feature_cannot_expose_the_embeddings_of_an_unlisted_one():
    features = [Categorical(name, f"{name}_id", ITEM_SLOT) for name in ("user", "item")]
    predictor = predictor_with(UPDATE, spec=FeatureSpec(tuple(features)))
    with pytest.raises(FeatureValueError, match="shares the embeddings of user"):
        look_up(predictor, [7])
    assert not Lookups(predictor, ["item"], 10, CLOCK).describe()
    assert len(Lookups(predictor, ["item", "user"], 10, CLOCK).describe()) == 2


def test_another_models_feature_cannot_expose_ids_that_are_computed_from_deleted_ones():
    features = (
        Categorical("user", "user_id", ITEM_SLOT + 1),
        Categorical("item", "item_id", ITEM_SLOT),
    )
    computed = ComputedColumn("item_id", np.abs, {"user_id": "number"})
    predictor = predictor_with(UPDATE, spec=FeatureSpec(features, computed=(computed,)))
    with pytest.raises(FeatureValueError, match="computed from those of user"):
        look_up(predictor, [7])
    assert not Lookups(predictor, ["item"], 10, CLOCK).describe()


def test_a_response_has_the_version_and_arrays_that_the_caller_may_change(clients):
    client, web = clients
    result = client.lookup("item", [7, 8])
    assert (result.model, result.staleness_s) == (MODEL, 1.0)
    assert [shard.epoch for shard in result.version.shards] == [1]
    assert result.embeddings.flags.carray

    body = web.ask("/v1/lookup", {"feature": "item", "ids": [7]}).body
    assert (body["model"], body["dim"], body["newest_event_ts_us"]) == (MODEL, DIM, NOW_US)
    assert body["version"]["shards"][0]["epoch"] == 1


def test_get_model_reports_the_readable_features(clients):
    client, web = clients
    sizes = {"table": TABLE, "dim": DIM, "linear_weights": 1, "max_ids": 10_000}
    expected = [{"name": name, **sizes} for name in ("item", "tags")]
    assert list(client.get_model().lookup) == [pb.LookupFeature(**keys) for keys in expected]
    assert web.ask("/v1/model").body["lookup"] == expected


@pytest.mark.parametrize("feature", ["user", "item_id", "nothing", ""])
def test_a_feature_that_is_not_listed_cannot_be_read(clients, feature):
    client, web = clients
    with pytest.raises(RequestRefusedError, match=r"serve\.lookup, which lists item, tags"):
        client.lookup(feature, [1])
    assert web.ask("/v1/lookup", {"feature": feature, "ids": [1]}).status == 400


def test_no_feature_can_be_read_by_default():
    with served(predictor_with(UPDATE), lookup=ServingConfig().lookup) as (_, client, _):
        assert not client.get_model().lookup
        with pytest.raises(RequestRefusedError, match="which lists none"):
            client.lookup("item", [7])


def test_a_request_with_both_types_of_id_is_rejected(clients):
    request = pb.LookupRequest(feature="item", ints=[1], strings=["a"]).SerializeToString()
    with pytest.raises(RequestRefusedError, match="both ints and strings"):
        clients[0]._call_with_failover("Lookup", request, None)


def test_a_replica_without_a_model_is_unavailable():
    with pytest.raises(NotReadyError):
        look_up(predictor_with(None), [7])


@pytest.mark.parametrize("ids", [[-5, 7], ["-5", "7"], ["-5", "7"] * 20])
def test_the_markers_of_missing_values_apply(ids):
    spec = replace(SPEC, missing=MissingStrings(("-5",)))
    result = look_up(predictor_with(UPDATE, spec=spec), ids)
    np.testing.assert_array_equal(rows_of(result)[:2], UPDATE.tables[TABLE].weights[[-1, 1]])


@pytest.mark.parametrize("admission", [AdmitAll(), AdmitAfter(2)])
def test_an_expired_row_reads_like_a_new_id(admission):
    policy = SlotPolicy(ITEM_SLOT, ttl_s=60, admission=admission)
    table = replace(TABLE_SPEC, slots=(policy,))
    update = update_with([1, 2], seen_s=[NOW_S - 60, NOW_S - 61])

    result = look_up(predictor_with(update, table), [1, 2, 3])
    assert result.found.tolist() == [True, False, False]
    expected = shard_table(update, table).pull(item_fids([1, 2, 3]))
    np.testing.assert_array_equal(rows_of(result), expected)
    assert result.embeddings[1:].any() == isinstance(admission, AdmitAll)


@pytest.mark.parametrize("precision", ["float16", "int8"])
def test_a_quantized_table_returns_the_rows_that_it_serves(precision):
    predictor = predictor_with(UPDATE, replace(TABLE_SPEC, served_as=precision))
    result = look_up(predictor, [7, 8])
    assert result.found.tolist() == [True, False]

    exact = shard_table(UPDATE).pull(item_fids([7, 8]))
    assert 0 < np.abs(rows_of(result)[0] - exact[0]).max() < np.abs(exact[0]).max() / 100
    np.testing.assert_array_equal(rows_of(result)[1], exact[1])


def test_parts_return_the_same_rows_and_hide_a_deleted_row_that_a_peer_still_has():
    model = PartedModel(FM)
    blocks = model.blocks(1)
    ids = [*range(60, -1, -1), 7, 7]
    fids = item_fids(ids)
    whole = apply(model.replica(), blocks)

    with PartServers(model, 3) as parts:
        parts.apply(blocks)
        front = parts.make_front_replica(blocks, own=Part(2, 3))
        predictor = model.predictor(front)

        result = look_up(predictor, ids)
        assert result.found.tolist() == [value < 50 for value in ids]
        np.testing.assert_array_equal(rows_of(result), whole.read({TABLE: fids}).rows[TABLE])

        deletions = deletion_of(*range(20))
        front.held.forget(SPEC, deletions)
        whole.forget(SPEC, deletions)
        assert front.read({TABLE: item_fids(range(20))}).unknown[TABLE] < 20
        result = look_up(predictor, ids)
        assert result.found.tolist() == [20 <= value < 50 for value in ids]
        np.testing.assert_array_equal(rows_of(result), whole.read({TABLE: fids}).rows[TABLE])


def test_a_deleted_id_stays_missing_when_an_update_has_its_row():
    predictor = predictor_with(UPDATE)
    predictor.replica.forget(SPEC, deletion_of(7))
    predictor.replica.apply(update_with([0, 7], epoch=2))

    result = look_up(predictor, [0, 7])
    assert result.found.tolist() == [True, False]
    initial = Table(TABLE_SPEC, seed=SEED).pull(item_fids([7]))
    np.testing.assert_array_equal(rows_of(result)[1:], initial)


def test_lookups_read_the_live_model_unless_they_name_another():
    other = predictor_with(update_with([8], epoch=2), name="other")
    without_item = FeatureSpec((Categorical("user", "user_id", 1),))
    with served(predictor_with(UPDATE)) as (server, client, _):
        narrow = server._build_handlers(
            predictor_with(UPDATE, spec=without_item, name="narrow"), None, None
        )
        handlers = [server.prepare(other), narrow]

        server.serve(handlers, TrafficSplit(MODEL, {"other": 1.0}))
        assert client.lookup("item", [7, 8]).found.tolist() == [True, False]
        assert client.lookup("item", [7, 8], model="other").found.tolist() == [False, True]
        with pytest.raises(RequestRefusedError, match="no model 'third'"):
            client.lookup("item", [7], model="third")
        with pytest.raises(RequestRefusedError, match="'narrow' has no embeddings of it"):
            client.lookup("item", [7], model="narrow")
        assert not client.get_model("narrow").lookup

        server.serve(handlers, TrafficSplit("other"))
        assert client.lookup("item", [7, 8]).model == "other"
        with pytest.raises(RequestRefusedError, match=r"serve\.lookup"):
            client.lookup("user", [1])


def test_the_size_limits_apply():
    limits = {"max_candidates": 3, "max_message_bytes": 500}
    with served(predictor_with(UPDATE), **limits) as (_, client, web):
        assert len(client.lookup("item", [1, 2, 3]).found) == 3
        with pytest.raises(RequestRefusedError, match="4 IDs, but this server's limit is 3"):
            client.lookup("item", [1, 2, 3, 4])
        with pytest.raises(TooLargeError):
            client.lookup("item", "x" * 500)
        assert web.ask("/v1/lookup", {"feature": "item", "ids": [1, 2, 3, 4]}).status == 400
        assert web.ask("/v1/lookup", {"feature": "item", "ids": ["x" * 500]}).status == 413


def test_the_client_accepts_a_response_above_the_default_limit_of_grpc():
    with served(predictor_with(UPDATE), max_candidates=300_000) as (_, client, _):
        assert client.lookup("item", np.arange(300_000)).embeddings.nbytes > 4 << 20


def test_tokens_and_their_rate_limits_apply():
    bearer = "a-long-token-of-the-tests"
    tokens = (TokenSource(bearer, calls_per_s=0.001),)
    with served(predictor_with(UPDATE), token=bearer, tokens=tokens) as (server, client, web):
        assert web.ask("/v1/lookup", {"feature": "item", "ids": [7]}).status == 401
        with (
            PredictClient(server.target, timeout_s=DEADLINE_S) as stranger,
            pytest.raises(RequestRefusedError, match="UNAUTHENTICATED"),
        ):
            stranger.lookup("item", [7])

        assert client.lookup("item", [7]).found.all()
        with pytest.raises(BusyError):
            client.lookup("item", [7])


def test_lookups_are_counted_and_log_no_impressions():
    written = []
    sink = ImpressionSink(ImpressionSettings(item="item_id"), written.append)
    with served(predictor_with(UPDATE), sink) as (server, client, web):
        client.lookup("item", [7])
        web.ask("/v1/lookup", {"feature": "item", "ids": [7]})
        web.ask("/v1/lookup", {"feature": "user", "ids": [7]})
        web.ask("/v1/lookup", {"feature": "item"})

        assert server.request_counts().by_code == {"OK": 2, "INVALID_ARGUMENT": 2}
        labels = {"method": "Lookup", "code": "OK"}
        registry = server.metrics.registry
        assert registry.get_sample_value("trilith_serving_requests_total", labels) == 2
    assert not written
