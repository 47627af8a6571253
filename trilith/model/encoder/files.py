"""Finds the files of an encoder in a folder or on the Hugging Face Hub, and identifies their version."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from xxhash import xxh3_64

from trilith.model.encoder.recipe import NEEDED_BY, Dense, Recipe, l2_normalize, read_recipe
from trilith.model.errors import ModelError
from trilith.model.extras import import_extra

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

logger = logging.getLogger(__name__)

DEFAULT_ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
# The same weights, for Hub mirrors that keep ONNX exports in a separate repository. It has no recipe files.
_DEFAULT_COPY = "Xenova/all-MiniLM-L6-v2"
_DEFAULT_RECIPE = Recipe(max_tokens=256, pooling=("mean",), steps=(l2_normalize,))
MODEL = "onnx/model.onnx"
TOKENIZER = "tokenizer.json"
# A glob pattern for model.onnx_data or model.onnx.data, which holds the weights of a model of more than 2 GB.
_EXTERNAL_DATA = f"{MODEL}?data"


@dataclass(frozen=True, slots=True)
class EncoderSpec:
    """The name and settings of a sentence encoder for a text feature.

    folder: The base directory for a relative name.
    is_legacy: Use mean pooling and ignore the encoder's config files, as earlier releases did.
    checksum: The expected checksum of the encoder's files and settings, or None to accept any.
    """

    name: str
    folder: str = ""
    revision: str | None = None
    prompt: str | None = None
    max_tokens: int | None = None
    unit_length: bool = True
    is_legacy: bool = False
    checksum: str | None = None

    @property
    def is_folder(self) -> bool:
        return Path(self.folder, self.name).is_dir()

    @contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Re-raise any failure to load or run the encoder as ModelError."""
        try:
            yield
        except ModelError:
            raise
        except Exception as error:  # the libraries raise plain Exception
            raise ModelError(
                f"encoder {self.name} cannot be used: {error}; it needs {MODEL} and {TOKENIZER} of a sentence encoder"
            ) from error


@dataclass(frozen=True, slots=True)
class EncoderFiles:
    """The local files of one encoder version. `revision` is its Hub commit, or None for a directory."""

    path: Path
    revision: str | None
    recipe: Recipe
    checksum: str


def locate_encoder_files(spec: EncoderSpec, *, download: bool = True) -> EncoderFiles:
    """Locate or download an encoder's files, preferring a complete cached copy. Raises ModelError."""
    if spec.is_folder:
        if spec.revision is not None:
            raise ModelError(
                f"encoder {spec.name} is a folder and has no revisions; remove revision"
            )
        return _read_encoder_files(spec, Path(spec.folder, spec.name), revision=None)

    hub = import_extra("huggingface_hub", "text", NEEDED_BY)
    sources = (spec.name, _DEFAULT_COPY) if spec.name == DEFAULT_ENCODER else (spec.name,)
    path = _cached_snapshot(hub, spec, sources, download=download)
    if path is None:
        if not download:
            raise _unavailable_error(spec, "it is not in the cache")
        path = _download_from_any(hub, spec, sources)
    # The Hub's cache names each snapshot's directory after its commit.
    return _read_encoder_files(spec, path, revision=path.name)


def _cached_snapshot(
    hub: Any, spec: EncoderSpec, sources: Sequence[str], *, download: bool
) -> Path | None:
    """Return the first cached copy of an encoder, after downloading its configuration if that is missing.

    Returns None if no source is cached, or if the configuration is missing and `download` is False.
    """
    for source in sources:
        path = _find_cached_revision(hub, source, spec.revision)
        if path is None:
            continue

        # Earlier releases downloaded only the model and the tokenizer.
        lacks_config = _builtin_recipe(spec) is None and not (path / "config.json").exists()
        if lacks_config:
            if not download:
                return None
            try:
                _download(hub, source, path.name)
            except Exception as error:  # noqa: BLE001  # of any HTTP library
                logger.warning("cannot download the configuration of %s: %s", source, error)
        return path
    return None


def _download_from_any(hub: Any, spec: EncoderSpec, sources: Sequence[str]) -> Path:
    """Download an encoder from the first source that has it. Raises ModelError."""
    failure = ""
    for source in sources:
        logger.warning("downloading the encoder %s; it will be cached on this machine", source)
        try:
            return _download(hub, source, spec.revision)
        except Exception as error:  # noqa: BLE001  # of any HTTP library
            failure = str(error)
    raise _unavailable_error(spec, failure)


def _unavailable_error(spec: EncoderSpec, failure: str) -> ModelError:
    revision = "" if spec.revision is None else f" at revision {spec.revision}"
    return ModelError(
        f"encoder {spec.name} is not a folder, and cannot be downloaded{revision}: {failure}; specify a model "
        f"or a folder that has {MODEL} and {TOKENIZER}"
    )


def _find_cached_revision(hub: Any, source: str, revision: str | None) -> Path | None:
    """Return the directory of a model revision in the Hugging Face cache, or None if it is not cached."""
    try:
        for file in (MODEL, TOKENIZER):
            local_file = hub.hf_hub_download(source, file, revision=revision, local_files_only=True)
    except OSError, ValueError:
        return None
    return Path(local_file).parent


def _download(hub: Any, source: str, revision: str | None) -> Path:
    """Download a model revision and return its directory. The ONNX file is last, and marks it complete."""
    snapshot = hub.snapshot_download(
        source,
        revision=revision,
        allow_patterns=["*.json", "*Dense/model.safetensors", _EXTERNAL_DATA],
    )
    path = Path(snapshot)
    hub.hf_hub_download(source, MODEL, revision=path.name)
    return path


def _builtin_recipe(spec: EncoderSpec) -> Recipe | None:
    """Return fixed pooling settings for the default or a legacy encoder, or None to read its config files."""
    if spec.is_legacy:
        return Recipe(pooling=("mean",))
    is_default = spec.name in (DEFAULT_ENCODER, _DEFAULT_COPY) and not spec.is_folder
    return _DEFAULT_RECIPE if is_default else None


def _read_encoder_files(spec: EncoderSpec, path: Path, revision: str | None) -> EncoderFiles:
    with spec.translate_errors():
        recipe = _builtin_recipe(spec) or read_recipe(path)
        needs_norm = spec.unit_length and recipe.steps[-1:] != (l2_normalize,)
        recipe = replace(
            recipe,
            prompt=recipe.prompt if spec.prompt is None else spec.prompt,
            max_tokens=spec.max_tokens or recipe.max_tokens,
            steps=(*recipe.steps, l2_normalize) if needs_norm else recipe.steps,
        )
        return EncoderFiles(path, revision, recipe, _checksum(path, recipe))


def _checksum(path: Path, recipe: Recipe) -> str:
    """Hash the encoder's files and settings. Checkpoints store the hash, so keep it stable across releases."""
    settings = (recipe.prompt, recipe.lowercase, recipe.max_tokens, recipe.pools_prompt)
    digest = xxh3_64(repr((*settings, *(recipe.pooling or ("mean",)))).encode())
    for step in recipe.steps:
        if isinstance(step, Dense):
            digest.update(step.weight.tobytes() + step.bias.tobytes() + step.activation.encode())
        else:
            digest.update(b"normalize")

    for file in (path / MODEL, path / TOKENIZER, *sorted(path.glob(_EXTERNAL_DATA))):
        with file.open("rb") as opened:
            while chunk := opened.read(1 << 20):
                digest.update(chunk)
    return digest.hexdigest()
