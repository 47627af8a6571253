"""Texts as vectors, by a sentence encoder in ONNX Runtime: the mean over tokens, at length 1 (Reimers and Gurevych 2019)."""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from xxhash import xxh3_128_intdigest

from trilith.model.errors import ModelError
from trilith.model.extras import import_extra, session_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.ps.arrays import F32

logger = logging.getLogger(__name__)

DEFAULT_ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
# The same weights, for mirrors of the hub that keep a model's ONNX apart.
_ELSEWHERE = {DEFAULT_ENCODER: ("Xenova/all-MiniLM-L6-v2",)}
_FILES = ("onnx/model.onnx", "tokenizer.json")
# Of a text, the beginning counts.
_MOST_TOKENS, _MOST_SIGNS = 128, 2_048
# Of the vectors that a process keeps; those used longest ago go.
_CACHE_BYTES = 256 << 20
_WHAT = "a feature of kind text"


class TextEncoder:
    """For any thread. size: of its vectors."""

    def __init__(self, model: str, tokenizer: str) -> None:
        """Both are files."""
        read = import_extra("tokenizers", "text", _WHAT).Tokenizer.from_file(tokenizer)
        self._tokenizer = read.compile() if hasattr(read, "compile") else read  # from version 1 on
        self._session = session_of(model, "text")
        self._inputs = [one.name for one in self._session.get_inputs()]
        self._lock = threading.Lock()
        self._known: OrderedDict[int, F32] = OrderedDict()
        self.size = len(self._encoded("a"))

    def count_new(self, texts: Iterable[str]) -> int:
        """How many of some texts it would have to encode."""
        return sum(_key(text) not in self._known for text in texts)

    def vector(self, text: str) -> F32:
        """float32[size], to be read only."""
        key = _key(text)
        found = self._known.get(key)
        if found is None:
            found = self._encoded(text)
        with self._lock:
            self._known[key] = found
            self._known.move_to_end(key)
            if len(self._known) * found.nbytes > _CACHE_BYTES:
                self._known.popitem(last=False)
        return found

    def _encoded(self, text: str) -> F32:
        """One text at a time and without padding: beside others, it would get other last bits."""
        found = self._tokenizer.encode(text[:_MOST_SIGNS])
        tokens = [
            one for one, is_real in zip(found.ids, found.attention_mask, strict=True) if is_real
        ]
        # The last one says that the text ends.
        ids = np.array([tokens[:-1][: _MOST_TOKENS - 1] + (tokens[-1:] or [0])], np.int64)
        given = {"input_ids": ids, "attention_mask": ids * 0 + 1, "token_type_ids": ids * 0}
        each = self._session.run(None, {name: given[name] for name in self._inputs})[0]
        mean: F32 = each.reshape(-1, each.shape[-1]).mean(axis=0, dtype=np.float32)
        return mean / max(np.float32(np.linalg.norm(mean)), np.float32(1e-12))


def _key(text: str) -> int:
    return xxh3_128_intdigest(text[:_MOST_SIGNS].encode())


@cache
def text_encoder(name: str, folder: str) -> TextEncoder:
    """The encoder in a folder, from another one; or else that of this name on the hub. Raises ModelError."""
    own = Path(folder, name)
    files = [str(own / file) for file in _FILES] if own.is_dir() else _downloaded(name)
    try:
        return TextEncoder(*files)
    except ModelError:
        raise
    except Exception as error:  # both libraries raise plain ones
        raise ModelError(
            f"encoder {name} cannot be used: {error}; it needs {' and '.join(_FILES)} of a sentence encoder"
        ) from error


def _downloaded(name: str) -> list[str]:
    """The files of a model of the hub. What this machine has is taken without asking: vectors must stay the same."""
    hub: Any = import_extra("huggingface_hub", "text", _WHAT)
    failure: Exception | None = None
    for is_here in (True, False):
        for source in (name, *_ELSEWHERE.get(name, ())):
            if not is_here:
                logger.warning("downloading the encoder %s, once for this machine", source)
            try:
                return [
                    hub.hf_hub_download(source, one, local_files_only=is_here) for one in _FILES
                ]
            except (OSError, ValueError) as error:
                failure = error
    raise ModelError(
        f"encoder {name} is no folder, and cannot be downloaded: {failure}; name a model or a folder with {' and '.join(_FILES)}"
    )
