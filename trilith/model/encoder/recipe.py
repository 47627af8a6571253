"""Read an encoder's preprocessing and pooling steps (its recipe) from sentence-transformers config files."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.extras import import_extra

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from trilith.base.arrays import F32

NEEDED_BY = "a feature of kind text"
# The token limit for encoders that declare none, and for stores from releases that ignored the limit.
FALLBACK_TOKENS = 128
# The cap unless the job sets max_tokens. Some encoders allow thousands, which takes seconds per text.
_MAX_TOKENS = 512

# Each function takes the token embeddings [tokens, size] and their 1-based positions.
POOLINGS: Mapping[str, Callable[[Any, Any], Any]] = {
    "cls": lambda vectors, _: vectors[0],
    "max": lambda vectors, _: vectors.max(axis=0),
    "mean": lambda vectors, _: vectors.mean(axis=0),
    "mean_sqrt_len_tokens": lambda vectors, _: vectors.sum(axis=0) / len(vectors) ** 0.5,
    "weightedmean": lambda vectors, positions: positions @ vectors / positions.sum(),
    "lasttoken": lambda vectors, _: vectors[-1],
}
# Most configurations have a flag for each pooling. Several are concatenated in this order.
_FLAGS = {
    "pooling_mode_cls_token": "cls",
    "pooling_mode_max_tokens": "max",
    "pooling_mode_mean_tokens": "mean",
    "pooling_mode_mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
    "pooling_mode_weightedmean_tokens": "weightedmean",
    "pooling_mode_lasttoken": "lasttoken",
}
_ACTIVATIONS: Mapping[str, Callable[[Any], Any]] = {
    "Identity": lambda x: x,
    "Tanh": np.tanh,
    "ReLU": lambda x: np.maximum(x, 0),
}


@dataclass(frozen=True, slots=True, eq=False)
class Dense:
    """A linear layer and its activation. weight: [outputs, inputs]."""

    weight: F32
    bias: F32
    activation: str

    def __call__(self, vector: F32) -> F32:
        output: F32 = _ACTIVATIONS[self.activation](self.weight @ vector + self.bias)
        return output


def l2_normalize(vector: F32) -> F32:
    """Scale a vector to unit length. A zero vector stays zero."""
    return vector / max(np.float32(np.linalg.norm(vector)), np.float32(1e-12))


@dataclass(frozen=True, slots=True)
class Recipe:
    """An encoder's processing steps before and after its ONNX model.

    pooling: Keys of POOLINGS, or empty if none is declared. pools_prompt: Whether prompt tokens are pooled.
    steps: The steps after pooling, each a Dense or l2_normalize().
    """

    prompt: str = ""
    lowercase: bool = False
    max_tokens: int = FALLBACK_TOKENS
    pooling: tuple[str, ...] = ()
    pools_prompt: bool = True
    steps: tuple[Callable[[F32], F32], ...] = ()


def read_recipe(folder: Path) -> Recipe:
    """Read an encoder's preprocessing and pooling settings. Raises ValueError for an unsupported step."""
    pooling = _read_config(folder / "1_Pooling/config.json")
    steps: list[Callable[[F32], F32]] = []
    for module in _read_config(folder / "modules.json"):
        kind = module["type"].rpartition(".")[2]
        path = folder / module["path"]
        if kind == "Pooling":
            pooling = json.loads((path / "config.json").read_bytes())
        elif kind == "Dense":
            steps.append(_read_dense_layer(path))
        elif kind == "Normalize":
            steps.append(l2_normalize)
        elif kind not in ("Transformer", "Dropout"):
            raise ValueError(f"modules.json lists {module['type']}, which is not supported")

    modes = pooling.get("pooling_mode") or [m for flag, m in _FLAGS.items() if pooling.get(flag)]
    modes = [modes] if isinstance(modes, str) else modes
    if unknown := set(modes) - set(POOLINGS):
        raise ValueError(f"the pooling {min(unknown)} is not supported")

    prompts = _read_config(folder / "config_sentence_transformers.json")
    default = prompts.get("default_prompt_name")
    transformer = _read_config(folder / "sentence_bert_config.json")
    return Recipe(
        prompt=prompts["prompts"][default] if default else "",
        lowercase=bool(transformer.get("do_lower_case")),
        max_tokens=min(transformer.get("max_seq_length") or _token_limit(folder), _MAX_TOKENS),
        pooling=tuple(modes),
        pools_prompt=pooling.get("include_prompt", True),
        steps=tuple(steps),
    )


def _read_config(file: Path) -> Any:
    return json.loads(file.read_bytes()) if file.exists() else {}


def _token_limit(folder: Path) -> int:
    """Return the maximum sequence length that both the tokenizer and the model support."""
    limits = (
        _read_config(folder / "tokenizer_config.json").get("model_max_length"),
        _read_config(folder / "config.json").get("max_position_embeddings"),
    )
    return min((int(limit) for limit in limits if limit and limit > 0), default=FALLBACK_TOKENS)


def _read_dense_layer(folder: Path) -> Dense:
    config = json.loads((folder / "config.json").read_bytes())
    activation = config.get("activation_function", "Tanh").rpartition(".")[2]
    if activation not in _ACTIVATIONS:
        raise ValueError(f"the activation {activation} of {folder.name} is not supported")
    reads_embedding = config.get("module_input_name") in (None, "sentence_embedding")
    if config.get("use_residual") or not reads_embedding:
        raise ValueError(
            f"layer {folder.name} is not supported: it must be a plain linear layer on the embedding"
        )

    file = folder / "model.safetensors"
    if not file.exists():
        raise ValueError(
            f"{folder.name}/{file.name} is missing (save the encoder with a current sentence-transformers)"
        )

    tensors = import_extra("safetensors.numpy", "text", NEEDED_BY).load_file(file)
    weight = tensors["linear.weight"].astype(np.float32)
    bias = tensors.get("linear.bias", np.zeros(len(weight))).astype(np.float32)
    return Dense(weight, bias, activation)
