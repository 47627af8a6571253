"""A value is the same feature by every route, as a 32-bit or a 64-bit number."""

import csv
import json
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyarrow import feather

import trilith
from tests.e2e.shop import open_job_store
from tests.ingest.kafka.mock_cluster import mock_cluster
from tests.ingest.kafka.registry import avro_record, compile_protos, fake_registry
from tests.ingest.kafka.schema_topics import Topics
from tests.ingest.sources.tf_examples import encode, tfrecords
from tests.web import Web
from trilith.base.clock import SystemClock
from trilith.cluster.coordinator.deletion.deletion_requests import resolve_ids
from trilith.ingest.sources.file_access.files import find_files
from trilith.job import load_job
from trilith.job.data_notes.ids import check_rounded_ids
from trilith.job.model_recipe import ModelRecipe
from trilith.job.opening.file import all_columns_reader, source_section
from trilith.job.opening.formats import FORMATS, ReadOptions, make_reader
from trilith.job.planner import resolve_job_config
from trilith.model.columns.plain_values import column_to_numbers
from trilith.model.deleted_ids import deleted_fids, deleted_record_mask
from trilith.model.features import KINDS
from trilith.model.features.rows import InputRows
from trilith.model.fids import column_fids, value_identity
from trilith.model.labeling.labels import LabelSpec
from trilith.ps.store.description import describe_model
from trilith.serving.client import PredictClient
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.predict.query import build_query_rules, read_query
from trilith.serving.requests import packed_request, row_wise_request
from trilith.serving.server.json_requests import PredictDecoder
from trilith.serving.server.server import PredictServer

pytestmark = pytest.mark.system

VALUES = [-14.2, 1e-7, 0.1 + 0.2, 1 / 3, 0.7, 3 - 1e-12, 4.99, 12.0, 17.5, 19_999.97, 123_456.7]
MARKER = -99.9
# A writer may keep a double, or narrow it and then widen it or print it.
FORMS = {
    "double": float,
    "widened": lambda x: float(np.float32(x)),
    "printed": lambda x: float(str(np.float32(x))),
}
LIST = {"column": "xs", "separator": "|"}
FEATURES = [
    {"name": "id", "kind": "categorical", "column": "x"},
    {"name": "bucket", "kind": "bucketised", "column": "x", "boundaries": VALUES},
    {"name": "power", "kind": "bucketised", "column": "x", "buckets": "log2"},
    {"name": "bag", "kind": "multi_valued", "weights": "ws", **LIST},
    {"name": "recent", "kind": "sequence", "padding": "0.7", **LIST},
    {"name": "pair", "kind": "cross", "of": ["id", "bucket"]},
    {"name": "number", "kind": "numeric", "column": "x"},
    {"name": "log", "kind": "numeric", "column": "x", "transform": "signed_log1p"},
    {"name": "scaled", "kind": "numeric", "column": "x", "scale": 3e4, "missing": 0},
    {"name": "vector", "kind": "vector", "column": "ws", "size": 2},
]
ENTRY_FORMATS = "libsvm", "libffm"
REQUESTS = "rows", "columns", "http"
TIMES = np.zeros(len(VALUES) + 1, np.int64)


def records_in(form):
    numbers = [*map(FORMS[form], [*VALUES, MARKER])]
    return [
        {"x": x, "xs": [x, numbers[at - 1]], "ws": [numbers[3], numbers[at % 7]]}
        for at, x in enumerate(numbers)
    ]


def as_table(records, form):
    kind = pa.float32() if form == "widened" else pa.float64()
    schema = pa.schema({"x": kind, "xs": pa.list_(kind), "ws": pa.list_(kind)})
    return pa.Table.from_pylist(records, schema)


def fit(features, form="double", **keys):
    records = [record | {"y": at % 2} for at, record in enumerate(records_in(form))]
    return trilith.Model("logistic", label="y", features=features, **keys).fit(records * 20)


@pytest.fixture(scope="module")
def model():
    return fit(FEATURES, missing=[str(MARKER)])


@pytest.fixture(scope="module")
def spec(model):
    features = model._require_engine("test").spec.examples.features
    return features.restricted_to(features.input_features)


@pytest.fixture(scope="module")
def topics():
    with mock_cluster() as cluster, fake_registry() as registry:
        yield Topics(cluster, registry)


@contextmanager
def serving(model, folder):
    """Yield a function that sends records to a server of the model, and returns their predictions."""
    model.save(folder)
    file = folder / "job.yaml"
    config = replace(resolve_job_config(load_job(file)).serve, port=0, http_port=0)
    clock = SystemClock()

    def predict(kind, records, packed):
        if kind == "http":
            web = Web(f"http://127.0.0.1:{server.http_port}")
            return web.ask("/v1/predict", {"candidates": records}).body["probabilities"]
        if kind == "rows":
            return client.predict({}, records).probabilities
        return client.predict_packed({}, packed).probabilities

    with (
        PredictServer(open_job_store(file).predictor(clock), clock, config) as server,
        PredictClient(server.target, timeout_s=60.0) as client,
    ):
        yield predict


@pytest.fixture(scope="module")
def predict_at_server(model, tmp_path_factory):
    with serving(model, tmp_path_factory.mktemp("served")) as predict:
        yield predict


def write_entries(path, rows, has_fields):
    """Write each row's numbers under the indices from 1. In libffm, an index is also its field."""
    lines = (
        " ".join(f"{f'{index}:' * has_fields}{index}:{x!r}" for index, x in enumerate(row, 1))
        for row in rows
    )
    path.write_text("".join(f"{at % 2} {line}\n" for at, line in enumerate(lines)))


def through_entries(name, form, fixture):
    """A line has no lists of numbers, so each member of a list has its own index."""
    path = fixture("tmp_path") / f"data.{name}"
    rows = [[record["x"], *record["xs"], *record["ws"]] for record in records_in(form)]
    write_entries(path, rows, has_fields=name == "libffm")
    [file] = find_files(str(path))
    reader = make_reader(
        source_section(format=name, path=str(path)), ReadOptions(["f1", "f2", "f3", "f4", "f5"])
    )
    [chunk] = reader.read(file, 0)

    x, *members = chunk.columns.columns
    xs = np.column_stack(members[:2]).tolist()
    ws = np.column_stack(members[2:]).tolist()
    columns = pa.record_batch({"x": x, "xs": xs, "ws": ws})
    return extract_chunks(fixture("spec"), [replace(chunk, columns=columns)])


def through_file(name, form, fixture):
    if name in ENTRY_FORMATS:
        return through_entries(name, form, fixture)
    records, path = records_in(form), fixture("tmp_path") / f"data.{name}"
    if name in ("csv", "tsv"):
        rows = [["|".join(map(str, np.ravel(v).tolist())) for v in r.values()] for r in records]
        with path.open("w") as out:
            csv.writer(out, delimiter="," if name == "csv" else "\t").writerows([records[0], *rows])
    elif name == "jsonl":
        path.write_text("\n".join(map(json.dumps, records)))
    elif name == "tfrecord":
        path.write_bytes(tfrecords(records))
    else:
        write = {"parquet": pq.write_table, "arrow": feather.write_feather}[name]
        write(as_table(records, form), path)
    [file] = find_files(str(path))
    return extract_chunks(fixture("spec"), all_columns_reader(file).read(file, 0))


def arrow_message(form, record):
    table, sink = as_table([record], form), pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, table.schema) as writer:
        writer.write(table)
    return sink.getvalue().to_pybytes()


def through_kafka(payload, form, fixture):
    topics, kind = fixture("topics"), "float" if form == "printed" else "double"
    if payload == "avro":
        array = {"type": "array", "items": kind}
        write = topics.registry.avro(avro_record("Row", x=kind, xs=array, ws=array))
    elif payload == "protobuf":
        fields = f"{kind} x = 1; repeated {kind} xs = 2; repeated {kind} ws = 3;"
        classes = compile_protos(row=f'syntax = "proto3"; message Row {{ {fields} }}')
        write = topics.registry.protobuf(classes("Row"))
    else:
        write = {
            "json": msgspec.json.encode,
            "msgpack": msgspec.msgpack.encode,
            "tf_example": encode,
            "arrow": partial(arrow_message, form),
        }[payload]
    return extract_chunks(fixture("spec"), topics.read(payload, [*map(write, records_in(form))]))


def extract_chunks(spec, chunks):
    table = pa.Table.from_batches([chunk.columns for chunk in chunks if chunk.columns.num_rows])
    [columns] = table.combine_chunks().to_batches()
    rows = InputRows(columns, TIMES, spec.missing)
    for at, value in enumerate(VALUES):
        assert LabelSpec("x", f"< {value}").extract(rows).sum() == at
        assert LabelSpec("x", f"== {value}").extract(rows).nonzero()[0].tolist() == [at]
    return [spec.extract(columns, TIMES)]


def packed_columns(records, form):
    table = as_table(records, form)
    return table.to_pydict() | {"x": table["x"].to_numpy()}


def through_request(kind, form, fixture):
    records, spec = records_in(form), fixture("spec")
    if kind == "http":
        request = PredictDecoder(99)(json.dumps({"candidates": records}).encode())
    elif kind == "rows":
        request = row_wise_request({}, records)
    else:
        request = packed_request({}, packed_columns(records, form))
    query = read_query(request, build_query_rules(spec, 99, None), 0)
    reader = FastPathReader(spec, 99, None)
    fast = reader.extract_features(reader.decode(request.SerializeToString()), 0)
    return [spec.extract(query.candidates, TIMES, query.context), fast.to_batch()]


PAYLOADS = "json", "msgpack", "tf_example", "arrow", "avro", "protobuf"
ROUTES = [
    *((through_file, name) for name in FORMATS),
    *((through_kafka, name) for name in PAYLOADS),
    *((through_request, name) for name in REQUESTS),
]


def test_features_cover_every_kind_that_reads_numbers():
    others = {"history", "day_of_week", "hour_of_day", "text"}
    assert {feature["kind"] for feature in FEATURES} == {*KINDS} - others


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(("send", "name"), ROUTES)
def test_every_route_gives_the_same_features(spec, request, send, name, form):
    expected = spec.extract(pa.RecordBatch.from_pylist(records_in("double")), TIMES)
    assert not expected.rejections
    assert len({*expected.columns["id"].fids}) == len(TIMES)
    assert (expected.columns["bucket"].fids[:-1] & 255).tolist() == [*range(1, len(TIMES))]
    for batch in send(name, form, request.getfixturevalue):
        for feature, ids in expected.columns.items():
            np.testing.assert_array_equal(batch.columns[feature].fids, ids.fids, feature)
            np.testing.assert_array_equal(batch.columns[feature].weights, ids.weights, feature)
        np.testing.assert_array_equal(batch.dense[:, :3], expected.dense[:, :3])
        np.testing.assert_allclose(batch.dense[:, 3:], expected.dense[:, 3:], rtol=3e-7)


@pytest.mark.parametrize("form", FORMS)
def test_tables_records_and_saved_models_give_the_same_predictions(model, form, tmp_path):
    records = records_in(form)
    model.save(tmp_path / "model")
    for fitted in (model, trilith.load(tmp_path / "model"), fit(FEATURES[:1], "widened")):
        expected = pytest.approx(fitted.predict(records_in("double")), abs=1e-5)
        assert fitted.predict(as_table(records, form)) == expected
        assert [*map(fitted.predict_one, records)] == expected


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("kind", REQUESTS)
def test_server_gives_the_same_predictions(model, predict_at_server, kind, form):
    expected = model.predict(records_in("double"))
    assert np.diff(np.sort(expected)).min() > 1e-5  # so that no record can pass for another
    records = records_in(form)
    served = predict_at_server(kind, records, packed_columns(records, form))
    np.testing.assert_allclose(served, expected, atol=2e-6, rtol=0)


@pytest.mark.parametrize("name", ENTRY_FORMATS)
def test_lines_and_requests_with_their_columns_give_the_same_predictions(name, tmp_path):
    has_fields = name == "libffm"
    others = "entries_except_1"
    features = [
        {"name": "f1", "kind": "categorical"},
        {"name": "number", "kind": "numeric", "column": "f1"},
        {"name": others, "kind": "multi_valued", "weights": others, "pooling": "sum"},
    ]
    path = tmp_path / f"data.{name}"
    rows = {form: [[r["x"], r["ws"][0]] for r in records_in(form)] for form in FORMS}
    write_entries(path, rows["double"] * 20, has_fields)
    model = trilith.Model("logistic", label="label", features=features).fit(path)
    expected = pytest.approx(model.predict(path)[: len(TIMES)], abs=2e-6)

    entry = "f2i2" if has_fields else "f2"
    with serving(model, tmp_path / "model") as predict:
        assert predict("rows", [{"f1": x} for x, _ in rows["double"]], None) != expected
        for form in FORMS:
            write_entries(path, rows[form], has_fields)
            assert model.predict(path) == expected
            records = [{"f1": x, others: [f"{entry}:{weight}"]} for x, weight in rows[form]]
            for kind in REQUESTS:
                packed = pa.Table.from_pylist(records).to_pydict()
                assert predict(kind, records, packed) == expected


def test_exported_ids_name_each_value_once():
    model = fit(FEATURES[:1], "widened").partial_fit([r | {"y": 1} for r in records_in("double")])
    ids = np.float32(model.embeddings("id")["id"].to_pylist())
    np.testing.assert_array_equal(np.sort(ids), np.float32([MARKER, *VALUES]))


def test_deletion_finds_an_id_in_every_form(model, spec):
    description = describe_model(model._require_engine("test").spec.shards)
    ids = resolve_ids(description, "id", [str(VALUES[3])], None)
    for form in FORMS:
        [columns] = as_table(records_in(form), form).to_batches()
        assert deleted_record_mask(columns, ids).nonzero()[0].tolist() == [3]
        assert spec.extract(columns, TIMES).columns["id"].fids[3] in deleted_fids(spec, ids)


@pytest.mark.parametrize(("code", "warnings"), [(4.99, 0), (1 / 3, 0), (2401.12345, 1)])
def test_codes_that_lost_digits_get_a_warning(spec, code, warnings):
    assert len([*check_rounded_ids(spec, pa.table({"x": np.float32([code])}))]) == warnings


@pytest.mark.parametrize("stored", FORMS)
def test_filters_match_attributes_in_every_form(stored):
    log = [
        {"user": user, "item": item, "price": x, "size": x}
        for user in range(5)
        for item, x in enumerate(map(FORMS[stored], VALUES))
    ]
    features = [
        {"name": "user", "kind": "categorical"},
        {"name": "item", "kind": "categorical"},
        {"name": "price", "kind": "numeric", "attribute_of": "item"},
        {"name": "size", "kind": "categorical", "attribute_of": "item"},
    ]
    kind = {"kind": "recommender", "user": "user", "item": "item"}
    model = trilith.Model(kind, features=features).fit(log)
    for form in FORMS.values():
        for item, x in enumerate(map(form, VALUES)):
            for where in ({"size": x}, {"price": x}, {"price": trilith.Between(x, x)}):
                slate = model.recommend({"user": "new"}, 20, where=where)
                assert [*map(int, slate.items)] == [item], where


def test_codes_keep_their_digits(spec):
    codes = ["2401.12345", "1704276672.123456", "1234567.1704276672", "1.10", "16777217", "1.2.3"]
    assert [*map(spec.missing.canonical, codes)] == codes
    fids = column_fids(np.uint64(0), pa.array(codes), spec.missing)
    assert fids.tolist() == [*map(value_identity, codes)]


def test_kernel_strings_and_arrays_shorten_alike(spec):
    rng, missing = np.random.default_rng(0), replace(spec.missing, texts=("",))
    doubles = rng.normal(size=3_000) * 10.0 ** rng.integers(-9, 9, 3_000)
    doubles = np.append(doubles, [round(x, at % 9) for at, x in enumerate(doubles.tolist())])
    numbers = pa.array([form(x) for form in FORMS.values() for x in doubles])
    short = [float(missing.canonical(repr(x))) for x in numbers.to_pylist()]
    np.testing.assert_array_equal(column_to_numbers(numbers, missing), short)
    for texts in (numbers.cast(pa.string()), pa.array(map(repr, numbers.to_pylist()))):
        fids = column_fids(np.uint64(0), texts, missing)
        np.testing.assert_array_equal(fids, [*map(value_identity, short)])


def test_model_of_an_earlier_release_keeps_its_predictions(monkeypatch, tmp_path):
    from trilith.job.recipe.resolve import resolve_recipe

    def resolve_as_before(given, features):
        return resolve_recipe(replace(given, base=ModelRecipe()), features)

    with monkeypatch.context() as patch:
        patch.setattr("trilith.job.spec_builder.resolve_recipe", resolve_as_before)
        model = fit(FEATURES[:2], "widened")
        model.save(tmp_path / "model")
        before = [model.predict(records_in(form)) for form in FORMS]
    assert np.abs(before[0] - before[1]).max() > 0.2
    loaded = trilith.load(tmp_path / "model")
    np.testing.assert_array_equal([loaded.predict(records_in(form)) for form in FORMS], before)
