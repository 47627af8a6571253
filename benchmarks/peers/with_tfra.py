"""Train DeepFM with TFRA on one thread: python -m benchmarks.peers.with_tfra LOG.parquet

One cuckoo hash table maps raw IDs to their weights and AdaGrad sums, so a batch takes one lookup and one insert.
TFRA's Keras layer and optimizer wrapper keep the sums in a second table, which is slower.
"""

from __future__ import annotations

import importlib
import sys
from itertools import pairwise
from typing import Any

import numpy as np

from benchmarks import peers
from benchmarks.peers import BATCH, COUNTS, DIM, HIDDEN, IDS
from benchmarks.peers.loop import distinct_ids, train

tf: Any = importlib.import_module("tensorflow")
# The embedding and the ID's linear weight.
_WIDTH = DIM + 1
_IDS_IN_BATCH = len(IDS) * BATCH


def main() -> None:
    """Train, and print the result."""
    tf.config.threading.set_intra_op_parallelism_threads(1)
    tf.config.threading.set_inter_op_parallelism_threads(1)
    tfra: Any = importlib.import_module("tensorflow_recommenders_addons.dynamic_embedding")
    file, random = sys.argv[1], np.random.default_rng(0)
    precision = tf.bfloat16 if peers.has_bf16() else tf.float32
    table = tfra.CuckooHashTable(
        tf.int64, tf.float32, [0.0] * 2 * _WIDTH, init_size=sum(distinct_ids(file))
    )
    # New IDs take their rows from a random window of this array, which is faster than drawing numbers.
    new_rows = np.full((2 * _IDS_IN_BATCH, 2, _WIDTH), peers.ACCUMULATOR, np.float32)
    new_rows[:, 0, :DIM] = random.normal(0, peers.INITIAL_SCALE, (len(new_rows), DIM))
    new_rows[:, 0, DIM] = 0

    def variable(values: Any) -> Any:
        return tf.Variable(values, dtype=tf.float32)

    layers = [
        (
            variable(random.uniform(-1, 1, (inputs, outputs)) * (2 / inputs) ** 0.5),
            variable(np.zeros(outputs)),
        )
        for inputs, outputs in pairwise((len(IDS) * DIM + len(COUNTS), *HIDDEN))
    ]
    head, linear = variable(np.zeros((HIDDEN[-1], 1))), variable(np.zeros((len(COUNTS), 1)))
    bias = variable(peers.INITIAL_BIAS)
    dense = [head, linear, bias, *(tensor for layer in layers for tensor in layer)]
    adam = tf.keras.optimizers.legacy.Adam(peers.DENSE_RATE, epsilon=1e-8)

    def loss_of(vectors: Any, weights: Any, inputs: Any, labels: Any) -> Any:
        flat = tf.reshape(vectors, (BATCH, -1))
        sums = tf.reduce_sum(tf.reshape(vectors, (BATCH, -1, DIM)), 1)
        pairs = 0.5 * (tf.reduce_sum(tf.square(sums), 1) - tf.reduce_sum(tf.square(flat), 1))
        hidden = tf.cast(tf.concat([flat, inputs], 1), precision)
        for matrix, shift in layers:
            hidden = hidden @ tf.cast(matrix, precision)
            hidden = tf.nn.relu(tf.nn.bias_add(hidden, tf.cast(shift, precision)))
        logits = tf.squeeze(tf.cast(hidden, tf.float32) @ head + inputs @ linear, 1)
        logits += bias + pairs + tf.reduce_sum(tf.reshape(weights, (BATCH, -1)), 1)
        return tf.reduce_sum(tf.nn.sigmoid_cross_entropy_with_logits(labels, logits))

    def update(ids: Any, inputs: Any, labels: Any, window: Any) -> Any:
        columns = np.arange(len(IDS), dtype=np.int64) << 32
        keys, positions = tf.unique(tf.reshape(tf.transpose(ids) + columns, [-1]))
        count = tf.size(keys)
        defaults = tf.slice(new_rows.reshape(-1, 2 * _WIDTH), (window, 0), (count, -1))
        stored = tf.reshape(table.lookup(keys, dynamic_default_values=defaults), (-1, 2 * _WIDTH))
        vectors, weights, squares = tf.split(stored, (DIM, 1, _WIDTH), axis=1)
        used = [tf.gather(part, positions) for part in (vectors, weights)]
        with tf.GradientTape() as tape:
            tape.watch(used)
            loss = loss_of(used[0], used[1], inputs, labels)
        of_used, of_dense = tape.gradient(loss, (used, dense))
        adam.apply_gradients(zip(of_dense, dense, strict=True))
        grads = tf.concat(
            [tf.math.unsorted_segment_sum(part, positions, count) for part in of_used], 1
        )
        squares += tf.square(grads)
        rows = stored[:, :_WIDTH] - peers.EMBEDDING_RATE * grads * tf.math.rsqrt(squares)
        table.insert(keys, tf.concat([rows, squares], 1))
        return loss

    graph = tf.function(update, autograph=False)

    def step(*batch: Any) -> float:
        return float(graph(*batch, np.array(random.integers(_IDS_IN_BATCH), np.int32)))

    train(file, step)


if __name__ == "__main__":
    main()
