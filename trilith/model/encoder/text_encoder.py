"""Embed text with a sentence encoder in ONNX Runtime (Reimers and Gurevych 2019)."""

from __future__ import annotations

import json
import logging
import threading
from collections import OrderedDict
from functools import cache
from typing import TYPE_CHECKING

import numpy as np
from xxhash import xxh3_128_intdigest

from trilith.model.encoder.files import MODEL, TOKENIZER, locate_encoder_files
from trilith.model.encoder.recipe import NEEDED_BY, POOLINGS, l2_normalize
from trilith.model.errors import ModelError
from trilith.model.extras import import_extra, onnx_session

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.base.arrays import F32
    from trilith.model.encoder.files import EncoderFiles, EncoderSpec

logger = logging.getLogger(__name__)

# Before tokenization, text is truncated to this many characters per allowed token.
_CHARACTERS_PER_TOKEN = 16
# The size of each process's LRU cache of embeddings.
_CACHE_BYTES = 256 << 20
# The output of an export that includes the pooling and the steps after it.
_POOLED = "sentence_embedding"


class TextEncoder:
    """A thread-safe text encoder that caches its embeddings. `size` is the embedding dimension."""

    def __init__(self, spec: EncoderSpec, files: EncoderFiles) -> None:
        self._spec = spec
        self._recipe = files.recipe
        self._max_characters = _CHARACTERS_PER_TOKEN * files.recipe.max_tokens

        config = json.loads((files.path / TOKENIZER).read_bytes())
        if not spec.is_legacy:  # the file has the settings of its last use, not the model's limit
            config |= {"truncation": None, "padding": None}
        tokenizer = import_extra("tokenizers", "text", NEEDED_BY).Tokenizer.from_str(
            json.dumps(config)
        )
        self._tokenizer = tokenizer.compile()

        # `_end_tokens` has the token that ends every text, such as [SEP], or is empty if there is none.
        end = self._tokenize("")[-1:]
        self._end_tokens = end if self._tokenize("a")[-1:] == end else []
        # The number of leading tokens that pooling skips, because they belong to the prompt.
        self._prompt_tokens = 0
        if files.recipe.prompt and not files.recipe.pools_prompt:
            self._prompt_tokens = len(self._tokenize(files.recipe.prompt)) - len(self._end_tokens)

        self._session = onnx_session(str(files.path / MODEL), "text")
        self._inputs = {
            node.name: np.int32 if node.type == "tensor(int32)" else np.int64
            for node in self._session.get_inputs()
        }
        outputs = [node.name for node in self._session.get_outputs()]
        # The export's own pooling is used, unless the pooling must be a plain mean or must skip the prompt.
        self._is_pooled = _POOLED in outputs and not spec.is_legacy and not self._prompt_tokens
        self._output = _POOLED if self._is_pooled else outputs[0]
        if not (self._is_pooled or files.recipe.pooling):
            logger.warning(
                "encoder %s declares no pooling, so mean pooling is used. To use another method, add "
                "1_Pooling/config.json",
                spec.name,
            )

        # The lock guards changes to the cache. A read is a single dictionary lookup, and takes no lock.
        self._lock = threading.Lock()
        self._cache: OrderedDict[int, F32] = OrderedDict()
        self.size = len(self._encode_one("a"))
        if spec.max_tokens is not None:
            try:
                self._encode_one("a " * spec.max_tokens)
            except Exception as error:  # ONNX Runtime raises plain Exception
                raise ModelError(
                    f"encoder {spec.name} fails on a text of {spec.max_tokens} tokens; lower max_tokens"
                ) from error

    def count_uncached(self, texts: Iterable[str]) -> int:
        """Count the texts that are not in the cache."""
        return sum(self._cache_key(text) not in self._cache for text in texts)

    def encode(self, text: str) -> F32:
        """Return the embedding of a text as float32[size]. Do not modify the result."""
        key = self._cache_key(text)
        # The encoder runs outside the lock. Two threads may encode the same text, and then store equal vectors.
        vector = self._cache.get(key)
        if vector is None:
            vector = self._encode_one(text)
        with self._lock:
            self._cache[key] = vector
            self._cache.move_to_end(key)
            if len(self._cache) * vector.nbytes > _CACHE_BYTES:
                self._cache.popitem(last=False)
        return vector

    def _cache_key(self, text: str) -> int:
        return xxh3_128_intdigest(text[: self._max_characters].encode())

    def _tokenize(self, text: str) -> list[int]:
        encoding = self._tokenizer.encode(text.lower() if self._recipe.lowercase else text)
        pairs = zip(encoding.ids, encoding.attention_mask, strict=True)
        return [token for token, is_real in pairs if is_real]

    def _encode_one(self, text: str) -> F32:
        """Encode one text by itself. Batching would make the rounding errors depend on the other texts."""
        recipe = self._recipe
        tokens = self._tokenize(recipe.prompt + text[: self._max_characters]) or [0]
        if len(tokens) > recipe.max_tokens:  # truncate, but keep the end token
            end = tokens[-1:] if self._spec.is_legacy else self._end_tokens
            tokens = tokens[: recipe.max_tokens - len(end)] + end

        ids = np.array([tokens])
        offered = {
            "input_ids": ids,
            "attention_mask": np.ones_like(ids),
            "token_type_ids": np.zeros_like(ids),
            "position_ids": np.arange(len(tokens))[None],
        }
        inputs = {name: offered[name].astype(kind) for name, kind in self._inputs.items()}
        output = self._session.run([self._output], inputs)[0]
        vectors = output.reshape(-1, output.shape[-1]).astype(np.float32)
        if self._is_pooled:
            vector: F32 = vectors[0]
            return l2_normalize(vector) if recipe.steps[-1:] == (l2_normalize,) else vector

        # Pool the tokens after the prompt, or at least the last token. Positions count from 1.
        first = min(self._prompt_tokens, len(vectors) - 1)
        positions = np.arange(first + 1, len(vectors) + 1, dtype=np.float32)
        modes = recipe.pooling or ("mean",)
        vector = np.concatenate([POOLINGS[mode](vectors[first:], positions) for mode in modes])
        for step in recipe.steps:
            vector = step(vector)
        return vector


@cache
def load_text_encoder(spec: EncoderSpec) -> TextEncoder:
    """Load and cache a text encoder. Raises ModelError if loading fails or the checksum does not match."""
    files = locate_encoder_files(spec)
    if spec.checksum not in (None, files.checksum):
        raise ModelError(
            f"encoder {spec.name} in {files.path} differs from the one that the model was trained with; restore its files, "
            "or reset the feature"
        )
    with spec.translate_errors():
        return TextEncoder(spec, files)
