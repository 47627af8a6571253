"""Vector and text features are parsed and stored, and improve the predictions for new items."""

from __future__ import annotations

import json

import numpy as np
import pyarrow as pa
import pytest

from tests.e2e.shop import ITEM, LOOK, USER, open_job_store, query, records, shop_job, train
from trilith.base.clock import SystemClock
from trilith.model.encoder.text_encoder import TextEncoder
from trilith.model.errors import FeatureError, ModelError
from trilith.model.features import FeatureSpec
from trilith.model.features.vector import EncodedText, Vector
from trilith.model.graph import Graph


def extracted(feature, values, **options):
    columns = pa.RecordBatch.from_pydict({"v": values})
    return FeatureSpec((feature,)).extract(columns, np.zeros(len(values), np.int64), **options)


def spark(values, indices=None, size=2):
    is_dense = indices is None
    return {
        "type": int(is_dense),
        "size": None if is_dense else size,
        "indices": indices,
        "values": values,
    }


@pytest.mark.parametrize(
    "values",
    [
        [[3, -4], None, []],
        [["3", "-4"], None, []],
        [["[3, -4]"], None, []],
        pa.array([[9, 9], [3, -4], None, [0, 0]], pa.list_(pa.float32(), 2))[1:],
        ["[3, -4]", "", "[]"],
        ["[ 3.  \n -4e0]", None, "NULL"],
        ["{3,-4}", " ", "{}"],
        ["3|-4", "nan", "0 0"],
        ["[np.float32(3.0), np.float64(-4.0)]", "", "array([0, 0])"],
        ["array([[ 3., -4.]],\n dtype=float32)", "", "[tensor(0.), tensor(0.)]"],
        ["tensor([3., -4.], device='cuda:0')", "", "[]"],
        pa.array([[[9, 9]], [[3, -4]], None, []])[1:],
        [spark([3, -4]), None, spark([], [])],
        [spark([-4, 3], [1, 0]), None, spark([0], [1])],
    ],
)
def test_vector_is_parsed_the_same_in_every_format(values) -> None:
    found = extracted(Vector("v", "v", 2), values)
    assert not found.rejections
    np.testing.assert_allclose(found.dense, [[0.6, -0.8], [0, 0], [0, 0]], rtol=1e-6)


@pytest.mark.parametrize(
    "bad", ["1", "1,2,3", "1,,2", "1,", "1 x", "1 nan", "1 inf", "1 1e30", "0,5;0,5"]
)
def test_invalid_vector_rejects_only_its_record(bad) -> None:
    found = extracted(Vector("v", "v", 2, unit_length=False), ["1 2", bad, "3 4"])
    assert [*found.rejections] == [1]
    assert found.dense.tolist() == [[1, 2], [0, 0], [3, 4]]


@pytest.mark.parametrize(
    ("good", "bad"),
    [
        ([[1, 2]], [[1], [2]]),
        ([[1, 2]], [[1, 2], [3, 4]]),
        ("array([1, 2])", "[array([1], dtype=int8), array([2], dtype=int8)]"),
        (spark([1, 2]), spark([1], [2])),
        (spark([1, 2]), spark([1], [0], size=3)),
    ],
)
def test_a_matrix_or_a_sparse_vector_of_another_size_is_rejected(good, bad) -> None:
    found = extracted(Vector("v", "v", 2, unit_length=False), [good, bad, good])
    assert [*found.rejections] == [1]
    assert found.dense.tolist() == [[1, 2], [0, 0], [1, 2]]


@pytest.mark.system
@pytest.mark.parametrize(("batch_size", "shards"), [(7, 1), (100, 3)])
def test_examples_and_requests_get_the_latest_vector_of_their_item(
    tmp_path, batch_size, shards
) -> None:
    rng, shown, known, expected, seen = np.random.default_rng(1), records(300, 20), {}, [], []
    for record in shown:
        record["look"] = rng.integers(-9, 9, 3).tolist() if rng.random() < 0.3 else None
        known[record["item"]] = record["look"] or known.get(record["item"], [0, 0, 0])
        expected.append(known[record["item"]])
    features = [USER, {**ITEM, "ttl": "300s"}, {**LOOK, "unit_length": False}]
    job = shop_job(
        tmp_path, shown, features=features, train={"batch_size": batch_size, "shards": shards}
    )
    train(job, on_batch=lambda *of: seen.extend(of[1].dense.tolist()))
    assert seen == expected
    predictor = open_job_store(job).predictor(SystemClock())
    requested = query(predictor, {}, [{"item": item} for item in known])
    assert predictor.build_batch(requested).dense.tolist() == [*known.values()]
    explained = predictor.explain(query(predictor, {}, [{"item": "i1"}])).explanation
    assert [contribution.feature for contribution in explained.contributions] == [
        "user",
        "item",
        "look",
    ]


@pytest.mark.system
def test_slate_supports_per_item_and_shared_vectors(tmp_path) -> None:
    page = {
        "ts": 1_700_000_000,
        "item": [1, 2],
        "look": [[2, 0, 0], [0, 2, 0]],
        "mood": [0, 3],
        "click": [0, 1],
    }
    features, seen = [ITEM, LOOK, {"name": "mood", "kind": "vector", "size": 2}], []
    job = shop_job(
        tmp_path, [page], features=features, explode={"columns": ["item", "look", "click"]}
    )
    train(job, on_batch=lambda *of: seen.extend(of[1].dense.tolist()))
    assert seen == [[1, 0, 0, 0, 1], [0, 1, 0, 0, 1]]


@pytest.mark.system
def test_vectors_improve_predictions_for_unseen_items(tmp_path) -> None:
    shown = records(3_000, items=10**6)
    without, with_vectors = (
        train(
            shop_job(
                tmp_path,
                shown,
                features=features,
                model={"kind": "fm", "dim": 4},
                store=None,
                guard={},
            )
        )[1].auc
        for features in ([USER, ITEM], [USER, ITEM, LOOK])
    )
    assert without < 0.55 < 0.7 < with_vectors


@pytest.fixture
def encoder(tmp_path) -> str:
    """A folder with a model that gives each of three words an axis."""
    vocabulary = {"[UNK]": 0, "red": 1, "lamp": 2}
    model = {
        "type": "WordPiece",
        "vocab": vocabulary,
        "unk_token": "[UNK]",
        "continuing_subword_prefix": "##",
        "max_input_chars_per_word": 99,
    }
    (tmp_path / "words/onnx").mkdir(parents=True)
    tokenizer = {
        "version": "1.0",
        "added_tokens": [],
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "model": model,
    }
    (tmp_path / "words/tokenizer.json").write_text(json.dumps(tokenizer))
    graph = Graph()
    found = graph.add_node("Gather", np.eye(3), graph.add_input("input_ids", np.int64, "tokens"))
    (tmp_path / "words/onnx/model.onnx").write_bytes(
        graph.serialize("out", found.apply("Squeeze", [0]), 3)
    )
    return str(tmp_path / "words")


@pytest.mark.system
@pytest.mark.usefixtures("encoder")
def test_each_text_is_encoded_once(tmp_path, monkeypatch) -> None:
    encoded, encode, seen = [], TextEncoder._encode_one, []
    monkeypatch.setattr(
        TextEncoder, "_encode_one", lambda *of: encoded.append(of[1]) or encode(*of)
    )
    titles = ["red lamp", " lamp", None, "", "N/A"] * 30
    shown = [{**record, "title": title} for record, title in zip(records(150), titles, strict=True)]
    title = {"name": "title", "kind": "text", "encoder": "words", "size": 3}
    train(
        shop_job(tmp_path, shown, features=[USER, title]),
        on_batch=lambda *of: seen.extend(of[1].dense),
    )
    np.testing.assert_allclose(
        seen, [[0, 0.5**0.5, 0.5**0.5], [0, 0, 1], *[[0, 0, 0]] * 3] * 30, rtol=1e-6
    )
    assert encoded[1:] == ["red lamp", "lamp"]


def test_text_and_encoder_errors_are_reported(encoder, tmp_path) -> None:
    with pytest.raises(FeatureError, match="outputs 3 dimensions; set size: 3"):
        extracted(EncodedText("v", "v", encoder), ["red"])
    with pytest.raises(FeatureError, match="300 texts that this server has not encoded yet"):
        extracted(EncodedText("v", "v", encoder, 3), [*map(str, range(300))], max_ids=1_000)
    with pytest.raises(ModelError, match=r"cannot be used: .* it needs onnx/model\.onnx"):
        extracted(EncodedText("v", "v", str(tmp_path)), ["red"])
