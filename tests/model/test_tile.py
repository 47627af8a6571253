"""Both tile shapes of the serving MLP, on any CPU."""

import os
import subprocess
import sys

import numpy as np
import pytest

from trilith.base.jit import kernel_target
from trilith.base.jit.kernel_target import AVX2, AVX512
from trilith.model.kernels.tile import tile_shape

# A kernel keeps the shape that it was compiled with, so the other shape needs a process and a cache of its own.
SCORE = """
import sys
import numpy as np
from trilith.model.kernels import tile
tile.ROWS, tile.COLUMNS = (4, 16) if tile.ROWS == 8 else (8, 32)
tile.multiply_rows = tile.make_tile(tile.ROWS, tile.PANEL, tile.COLUMNS // tile.PANEL)
from tests.model.test_tile import score_and_check
np.save(sys.argv[1], score_and_check())
"""


def score_and_check():
    from trilith.model.models.packed_mlp import PackedMlp

    rng, results = np.random.default_rng(0), []
    for first, second in (5, 3), (48, 17), (96, 64):
        shapes = {"a": (11, first), "b": first, "c": (first, second), "d": second, "e": second}
        dense = {name: rng.normal(size=shape).astype(np.float32) for name, shape in shapes.items()}
        mlp = PackedMlp([("a", "b"), ("c", "d")], (11, first, second), "e")
        for size in 1, 4, 5, 9, 128, 131:
            inputs = rng.normal(size=(size, 11)).astype(np.float32)
            inputs[:, :4] = inputs[0, :4]
            own, logits = mlp.input_buffer(size, 7), np.zeros(size, np.float32)
            own[:size], own[size:] = inputs[:, 4:], np.nan
            mlp.add(inputs[0, :4].copy(), own, mlp.weight_rows(np.arange(11)), dense, logits)
            hidden = np.maximum(inputs @ dense["a"] + dense["b"], 0)
            expected = np.maximum(hidden @ dense["c"] + dense["d"], 0) @ dense["e"]
            np.testing.assert_allclose(logits, expected, atol=1e-3)
            results.append(logits)
    return np.concatenate(results)


@pytest.mark.system
def test_both_shapes_compute_the_same_bits(tmp_path):
    settings = {"NUMBA_CACHE_DIR": str(tmp_path), "TRILITH_KERNELS": ""}
    command = [sys.executable, "-c", SCORE, str(tmp_path / "logits.npy")]
    subprocess.run(command, env=os.environ | settings, check=True, timeout=300)
    np.testing.assert_array_equal(np.load(tmp_path / "logits.npy"), score_and_check())


@pytest.mark.parametrize(("host", "native"), [(AVX2, (4, 16)), (AVX512, (8, 32))])
def test_shape_follows_the_target_cpu(monkeypatch, host, native):
    monkeypatch.setattr(kernel_target, "_host_cpu_features", lambda: host.needs)
    assert tile_shape(None) == tile_shape(kernel_target.native_target().cpu) == native
    assert tile_shape(AVX2.cpu) == (4, 16)
    assert tile_shape(AVX512.cpu) == (8, 32)
