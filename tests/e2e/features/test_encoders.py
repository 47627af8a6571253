"""Text encoders: the steps that they declare, and the version that a store remembers."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace

import huggingface_hub
import numpy as np
import pytest
from safetensors.numpy import save_file

from tests.e2e.shop import ITEM, open_job_store, query, records, shop_job, train
from trilith.base.clock import SystemClock
from trilith.cluster.coordinator.checkpointing.recovery import check_plan
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up
from trilith.model.encoder.files import EncoderSpec
from trilith.model.encoder.text_encoder import load_text_encoder
from trilith.model.errors import ModelError
from trilith.model.features import Feature
from trilith.model.features.vector import EncodedText
from trilith.model.graph import Graph
from trilith.ps.store.resume import ResumeSpec

WORDS = ["[UNK]", "[CLS]", "[SEP]", "red", "lamp", "query"]
ROWS = np.random.default_rng(1).normal(size=(len(WORDS), 3)).astype(np.float32)
# The vectors of the tokens of "red lamp".
TOKENS = ROWS[[1, 3, 4, 2]]
POOLING, LIMITS = "1_Pooling/config.json", "sentence_bert_config.json"
FIRST_TOKEN = {POOLING: {"pooling_mode_cls_token": True, "pooling_mode_mean_tokens": False}}
PROMPTS = {
    "config_sentence_transformers.json": {"prompts": {"q": "query "}, "default_prompt_name": "q"}
}
OLD, NEW = "a" * 40, "b" * 40


def write_encoder(folder, files=None, rows=ROWS):
    """Write a model that looks up a row for each token, and further JSON files."""
    model = {"type": "WordPiece", "vocab": {word: at for at, word in enumerate(WORDS)}}
    model |= {
        "unk_token": "[UNK]",
        "continuing_subword_prefix": "##",
        "max_input_chars_per_word": 99,
    }
    tokenizer = {
        "version": "1.0",
        "added_tokens": [],
        "truncation": {"max_length": 128, "strategy": "LongestFirst", "stride": 0},
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "post_processor": {"type": "BertProcessing", "cls": ["[CLS]", 1], "sep": ["[SEP]", 2]},
        "model": model,
    }
    for name, content in {"tokenizer.json": tokenizer, "config.json": {}, **(files or {})}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(json.dumps(content))
    graph = Graph()
    found = graph.add_node("Gather", rows, graph.add_input("input_ids", np.int64, "tokens"))
    (folder / "onnx").mkdir(exist_ok=True)
    (folder / "onnx/model.onnx").write_bytes(graph.serialize("out", found.apply("Squeeze", [0]), 3))
    return str(folder)


def modules(*kinds):
    listed = [{"path": f"{at}_{kind}", "type": f"models.{kind}"} for at, kind in enumerate(kinds)]
    return {"modules.json": listed, POOLING: {"pooling_mode": "mean"}}


def unit(vector):
    return pytest.approx(vector / np.linalg.norm(vector), abs=1e-6)


@pytest.mark.parametrize(
    ("files", "settings", "expected"),
    [
        ({}, {}, TOKENS.mean(0)),
        (FIRST_TOKEN, {}, TOKENS[0]),
        ({POOLING: {"pooling_mode_lasttoken": True}}, {}, TOKENS[3]),
        ({POOLING: {"pooling_mode_mean_sqrt_len_tokens": True}}, {}, TOKENS.sum(0) / 2),
        ({POOLING: {"pooling_mode": "weightedmean"}}, {}, [0.1, 0.2, 0.3, 0.4] @ TOKENS),
        ({POOLING: {"pooling_mode": ["max", "cls"]}}, {}, [*TOKENS.max(0), *TOKENS[0]]),
        ({LIMITS: {"max_seq_length": 3}}, {}, ROWS[[1, 3, 2]].mean(0)),
        ({"tokenizer_config.json": {"model_max_length": 3}}, {}, ROWS[[1, 3, 2]].mean(0)),
        ({LIMITS: {"max_seq_length": 3}}, {"max_tokens": 4}, TOKENS.mean(0)),
        ({LIMITS: {"do_lower_case": True}}, {"prompt": "RED "}, ROWS[[1, 3, 3, 4, 2]].mean(0)),
        (PROMPTS, {}, ROWS[[1, 5, 3, 4, 2]].mean(0)),
        (PROMPTS, {"prompt": ""}, TOKENS.mean(0)),
        (PROMPTS | {POOLING: {"include_prompt": False}}, {}, TOKENS[1:].mean(0)),
    ],
)
def test_a_text_is_encoded_as_the_encoder_declares(tmp_path, files, settings, expected) -> None:
    spec = EncoderSpec(write_encoder(tmp_path, files), unit_length=False, **settings)
    assert load_text_encoder(spec).encode("red lamp") == pytest.approx(expected, abs=1e-6)


def test_the_declared_length_overrides_the_truncation_of_the_tokenizer(tmp_path) -> None:
    encoder = load_text_encoder(
        EncoderSpec(write_encoder(tmp_path, {LIMITS: {"max_seq_length": 200}}))
    )
    assert encoder.encode("red " * 150 + "lamp " * 150) == unit([0, 1, 1, 150, 48, 0] @ ROWS)


def test_dense_layers_and_normalization_follow_in_the_declared_order(tmp_path) -> None:
    files = modules("Transformer", "Pooling", "Normalize", "Dense")
    files["3_Dense/config.json"] = {"activation_function": "torch.nn.modules.activation.Tanh"}
    spec = EncoderSpec(write_encoder(tmp_path, files))
    with pytest.raises(ModelError, match=r"3_Dense/model\.safetensors is missing"):
        load_text_encoder(spec)
    layer = {"linear.weight": ROWS[:2], "linear.bias": ROWS[2, :2]}
    save_file(layer, tmp_path / "3_Dense/model.safetensors")
    expected = np.tanh(ROWS[:2] @ TOKENS.sum(0) / np.linalg.norm(TOKENS.sum(0)) + ROWS[2, :2])
    assert load_text_encoder(spec).encode("red lamp") == unit(expected)
    unscaled = load_text_encoder(replace(spec, unit_length=False))
    assert unscaled.encode("red lamp") == pytest.approx(expected, abs=1e-6)


def test_unsupported_encoder_module_is_rejected(tmp_path) -> None:
    with pytest.raises(ModelError, match=r"lists models\.LSTM, which is not supported"):
        load_text_encoder(
            EncoderSpec(write_encoder(tmp_path, modules("Transformer", "Pooling", "LSTM")))
        )


def titled_job(folder, encoder, count=5, **settings):
    title = {"name": "title", "kind": "text", "encoder": encoder, "size": 3, "attribute_of": "item"}
    shown = [{**record, "title": "red lamp"} for record in records(count)]
    return shop_job(folder, shown, features=[ITEM, title | settings])


def served(job):
    """Return the vector of a title in a request, and the one that the store keeps for an item, as a new process finds them."""
    load_text_encoder.cache_clear()
    predictor = open_job_store(job).predictor(SystemClock())
    requested = query(predictor, {}, [{"item": "new", "title": "red lamp"}, {"item": "i0"}])
    return [*predictor.build_batch(requested).dense]


def validate_job(job, *reset):
    return check_plan(resolve_plan(load_job(job)), ResumeSpec(None, reset))


@pytest.mark.system
def test_a_store_rejects_another_encoder_in_the_same_folder(tmp_path) -> None:
    job = titled_job(tmp_path, write_encoder(tmp_path / "words", FIRST_TOKEN))
    train(job)
    assert served(job) == [unit(TOKENS[0])] * 2
    for files, rows, settings in (
        (FIRST_TOKEN, ROWS, {"prompt": "query "}),
        (FIRST_TOKEN, -ROWS, {}),
        (modules(), ROWS, {}),
    ):
        job = titled_job(tmp_path, write_encoder(tmp_path / "words", files, rows), **settings)
        with pytest.raises(JobFileError, match=r"differ from those .* --reset title"):
            validate_job(job)
        validate_job(job, "title")


@pytest.mark.system
def test_new_machine_downloads_the_revision_pinned_in_the_store(tmp_path, monkeypatch) -> None:
    cache, refs = tmp_path / "cache", {None: OLD}

    def snapshot_download(_name, revision, **_):
        commit = refs.get(revision, revision)
        return write_encoder(cache / commit, rows=ROWS if commit == OLD else -ROWS)

    def hf_hub_download(_name, file, revision, **_):
        return str((cache / refs.get(revision, revision) / file).resolve(strict=True))

    monkeypatch.setattr(huggingface_hub, "snapshot_download", snapshot_download)
    monkeypatch.setattr(huggingface_hub, "hf_hub_download", hf_hub_download)
    train(job := titled_job(tmp_path, "shop/words"))
    refs[None] = NEW
    shutil.rmtree(cache)
    warm_up(resolve_plan(load_job(job)), duty="replica")
    assert served(job) == [unit(TOKENS.mean(0))] * 2
    assert [path.name for path in cache.iterdir()] == [OLD]
    validate_job(titled_job(tmp_path, "shop/words", revision=OLD))
    with pytest.raises(JobFileError, match=f"trained with .revision {OLD}"):
        validate_job(titled_job(tmp_path, "shop/words", revision=NEW))


@pytest.mark.system
def test_a_store_of_an_earlier_release_keeps_its_pooling_and_is_pinned(tmp_path, caplog) -> None:
    job = titled_job(tmp_path, write_encoder(tmp_path / "words", FIRST_TOKEN))
    with pytest.MonkeyPatch.context() as release:
        release.setattr(EncodedText, "checkpointed_settings", Feature.checkpointed_settings)
        release.setattr(
            EncodedText, "with_pinned_encoder", lambda self, _: replace(self, is_legacy=True)
        )
        train(job)
    assert served(job) == [unit(TOKENS.mean(0))] * 2
    assert "still uses mean pooling over the first 128 tokens" in caplog.text
    train(job := titled_job(tmp_path, str(tmp_path / "words"), count=9))
    assert served(job) == [unit(TOKENS.mean(0))] * 2
    write_encoder(tmp_path / "words", FIRST_TOKEN, -ROWS)
    with pytest.raises(JobFileError, match="differ from those"):
        validate_job(job)
