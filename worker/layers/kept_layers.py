"""A worker's copy of the layers, with the stream offsets up to which it has trained them."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.dense.slices import parse_slice_key, variable_name
from trilith.ps.messages import BATCH_SHARE, STEP_SCALES, LayerUpdate, Push
from trilith.ps.shard.handle import collect_results
from trilith.ps.stream import Span, is_next_batch

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.ps.dense.layer_store import LayerStore
    from trilith.ps.dense.spec import DenseSpec
    from trilith.ps.shard.handle import ShardHandle
    from trilith.ps.stream import Positions, Spans


class KeptLayers:
    """Trains the layers in `store` exactly once on each batch, and publishes them to the shards. Not thread-safe."""

    def __init__(
        self,
        layers: Mapping[str, DenseSpec],
        store: LayerStore,
        shards: Sequence[ShardHandle],
        positions: Positions,
        generation: int,
    ) -> None:
        """Load the layers from the shards. Shard errors propagate.

        positions: The offsets of the layers, which must be the same on all shards. If a late push has moved them, the
            shards reject the publication.
        generation: The worker's fencing token.
        """
        self.store = store
        self._layers = layers
        self._shards = shards
        self._generation = generation

        self._positions = dict(positions)
        # The offsets of the layers on the shards, and the names of the layers that have changed since then.
        self._published = dict(positions)
        self._changed: set[str] = set()

        pulls = collect_results([shard.begin_pull({}, dense="layers") for shard in shards])
        # The keys of the variables and slices that each shard holds.
        self._keys_by_shard = [list(pulled.dense) for pulled in pulls]
        self._load({key: words for pulled in pulls for key, words in pulled.dense.items()})

    def _load(self, words_by_key: Mapping[str, F32]) -> None:
        for name, layer in self._layers.items():
            if name in words_by_key:
                self.store.write_words(name, words_by_key[name])
                continue

            whole = np.empty(layer.word_count, np.float32)
            for key, words in words_by_key.items():
                piece = parse_slice_key(key)
                if piece is not None and piece.name == name:
                    piece.insert_words(words, whole)
            self.store.write_words(name, whole)

    def needs_batch(self, spans: Spans) -> bool:
        """Return whether the layers need this batch next, or False if they have it. Raises PositionGapError."""
        return is_next_batch(spans, self._positions)

    def train(self, push: Push) -> None:
        """Apply the gradients of the layers in a checked push. Requires needs_batch()."""
        trained = push.dense.keys() & self._layers.keys()
        step_settings = push.dense.keys() & {BATCH_SHARE, STEP_SCALES}
        self.store.apply({key: push.dense[key] for key in trained | step_settings})
        self._changed |= trained

        for span in push.spans:
            # A partition's first batch may begin at any offset.
            self._published.setdefault(span.partition, span.begin)
            self._positions[span.partition] = span.end

    def publish(self) -> None:
        """Send the changed layers with their optimizer state and offsets, and wait for all shards.

        Each shard gets the publication after the pushes that were begun before it. Shard errors propagate.
        """
        if self._positions == self._published:
            return

        spans = tuple(
            Span(partition, self._published[partition], end)
            for partition, end in sorted(self._positions.items())
        )
        words_by_name = {name: self.store.read_words(name) for name in sorted(self._changed)}

        calls = []
        for shard, keys in zip(self._shards, self._keys_by_shard, strict=True):
            changed_keys = [key for key in keys if variable_name(key) in words_by_name]
            publication = Push(
                spans,
                event_ts_us=0,
                generation=self._generation,
                dense={key: _words_of_key(key, words_by_name) for key in changed_keys},
                layers=LayerUpdate.PUBLISHED,
            )
            calls.append(shard.begin_push(publication))
        collect_results(calls)

        self._published = dict(self._positions)
        self._changed.clear()


def _words_of_key(key: str, words_by_name: Mapping[str, F32]) -> F32:
    """Return the words of a variable or of a slice. They are read-only, so that a push does not copy them."""
    piece = parse_slice_key(key)
    if piece is None:
        words = words_by_name[key].view()
    else:
        words = piece.extract_words(words_by_name[piece.name])
    words.flags.writeable = False
    return words
