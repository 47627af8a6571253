"""Products in bfloat16 against a NumPy reference, the CPUs that get them, and their use in training only."""

import logging
import platform
from dataclasses import replace

import numpy as np
import pytest
from llvmlite import binding as llvm
from llvmlite import ir

from tests.e2e.jobs import job_text
from tests.model.cases import LAYOUTS, flat
from tests.model.references import example_batch, random_inputs
from trilith.job import parse_job
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.planner import resolve_plan
from trilith.model.models import bfloat16, build_model
from trilith.model.models.bfloat16 import Bfloat16Products
from trilith.model.models.kernels.bfloat16 import BLOCK
from trilith.model.models.kernels.pair_tile import tile_function
from trilith.model.pipeline import Pipeline
from trilith.model.products import FLOAT32
from trilith.model.stages.stage import PipelineSpec

AVX512 = {"avx512f", "avx512bw", "avx512bf16"}
TINY = np.finfo(np.float32).tiny


@pytest.fixture(params=[False, True][: 1 + bfloat16.has_avx512_bf16()], ids="native={}".format)
def products(request, monkeypatch):
    monkeypatch.setattr(bfloat16, "_LEAST_WORK", 0)
    return Bfloat16Products(is_native=request.param)


@pytest.fixture
def _fast_cpu(monkeypatch):
    monkeypatch.setenv(bfloat16.VARIABLE, "fast")
    monkeypatch.setattr(bfloat16, "_LEAST_WORK", 0)
    bfloat16._passes_self_test.cache_clear()
    yield
    bfloat16._passes_self_test.cache_clear()


def rounded(values):
    """Round to 8 significant bits, with ties to even. Subnormal numbers become zero."""
    step = np.ldexp(1.0, np.maximum(np.frexp(values)[1], -125) - 8)
    found = np.rint(values / step) * step
    return np.where(abs(found) < TINY, 0, found)


def reference(left, right, block=None):
    """Return left @ right as the instruction sums it. Each block pairs its second half with its first."""
    left, right = rounded(left), rounded(right)
    sums, size = np.zeros((len(left), right.shape[1]), np.float32), block or len(right)
    for begin in range(0, len(right), size):
        end = min(begin + size, len(right))
        half = (end - begin + 1) // 2
        for low in range(begin, begin + half):
            for at in (low + half, low)[low + half >= end :]:
                sums = (sums + np.outer(left[:, at], right[at])).astype(np.float32)
                sums[abs(sums) < TINY] = 0
    return sums


def assert_matches_reference(products, x, weight, dout):
    out, dx = np.full_like(dout, 7), np.full((len(x), x.shape[1] + 3), 7, np.float32)
    products.forward(x, weight, out)
    products.input_gradient(dout, weight, dx)
    found = out, dx[:, :-3], products.weight_gradient(x, dout)
    # The reference follows Intel's manual. Another CPU may round the float32 sums differently, which changes
    # them far less than a wrongly rounded operand does.
    tolerance = 1e-3 if products._is_native else 0
    with np.errstate(invalid="ignore"):
        expected = reference(x, weight), reference(dout, weight.T), reference(x.T, dout, BLOCK)
        for own, exact in zip(found, expected, strict=True):
            np.testing.assert_allclose(own, exact, rtol=0, atol=tolerance)
    assert (dx[:, -3:] == 7).all()


def operands(n, k, m):
    rng = np.random.default_rng(n)
    return [rng.normal(size=shape).astype(np.float32) for shape in ((n, k), (k, m), (n, m))]


@pytest.mark.parametrize(
    "shape", [(32, 32, 32), (33, 47, 65), (300, 70, 33), (513, 39, 70), (40, 1_031, 96)]
)
def test_matrix_products_of_any_shape_match_the_reference(products, shape):
    assert_matches_reference(products, *operands(*shape))


@pytest.mark.parametrize("scales", [(1e-38, 1e10, 1), (1e-19, 1e-19, 1e-19)])
def test_the_emulation_flushes_subnormal_operands_and_sums(monkeypatch, scales):
    monkeypatch.setattr(bfloat16, "_LEAST_WORK", 0)
    scaled = map(np.multiply, operands(33, 35, 37), np.float32(scales), strict=True)
    assert_matches_reference(Bfloat16Products(is_native=False), *scaled)


def test_nan_and_infinity_do_not_leak_into_other_results_or_later_products(products):
    x, weight, dout = operands(70, 70, 70)
    x.view(np.uint32)[:5, 3] = 0x7F80_0001, 0x7FFF_FFFF, 0xFFFF_FFFF, 0x7F80_0000, 0xFF80_0000
    weight[69, 69], dout[69, 0] = np.nan, np.inf
    assert_matches_reference(products, x, weight, dout)
    assert_matches_reference(products, *(np.full_like(x, np.nan) for _ in range(3)))
    assert_matches_reference(products, *operands(33, 35, 37))


def test_ties_round_to_even(products):
    x, out = np.zeros((32, 32), np.float32), np.empty((32, 32), np.float32)
    x[0, :4] = 257, 259, -257, 257.01
    weight = np.eye(32, dtype=np.float32)
    weight.flags.writeable = False  # as it is after a pull from a remote shard
    products.forward(x, weight, out)
    assert out[0, :4].tolist() == [256, 260, -256, 258]


@pytest.mark.parametrize("shape", [(0, 64, 64), (31, 64, 64), (64, 31, 64), (64, 64, 31)])
def test_small_products_use_float32(products, shape):
    x, weight, dout = operands(*shape)
    out, dx = np.empty_like(dout), np.empty_like(x)
    products.forward(x, weight, out)
    products.input_gradient(dout, weight, dx)
    found = out, dx, products.weight_gradient(x, dout)
    assert all(map(np.array_equal, found, (x @ weight, dout @ weight.T, x.T @ dout), strict=True))


@pytest.mark.skipif(platform.machine() != "x86_64", reason="the instruction is one of x86-64")
@pytest.mark.parametrize("cpu", ["generic", "x86-64-v3", "cooperlake"])
def test_native_tile_emits_bf16_instructions_for_any_target_cpu(cpu):
    module = ir.Module()
    tile_function(module, is_native=True).linkage = ""
    machine = llvm.Target.from_default_triple().create_target_machine(cpu)
    lines = machine.emit_assembly(llvm.parse_assembly(str(module))).splitlines()
    assert sum("vdpbf16ps" in line and "zmm" in line for line in lines) == 16


@pytest.mark.parametrize(
    ("features", "precision", "expected"),
    [
        ({*AVX512, "sse4a"}, "auto", "bfloat16"),
        ({*AVX512, "sse4a"}, "float32", "float32"),
        (AVX512, "auto", "float32"),
        (AVX512, "bfloat16", "bfloat16"),
        ({"sse4a"}, "auto", "float32"),
        ({"sse4a"}, "bfloat16", "float32"),
    ],
)
def test_bfloat16_is_the_default_on_amd_cpus_and_opt_in_on_others(
    monkeypatch, caplog, features, precision, expected
):
    monkeypatch.delenv(bfloat16.VARIABLE)
    monkeypatch.setattr(bfloat16, "_cpu_features", lambda: features)
    monkeypatch.setattr(bfloat16, "_passes_self_test", lambda: True)
    plan = resolve_plan(
        parse_job(job_text(model={"kind": "deepfm"}, train={"precision": precision}))
    )
    assert plan.mode.precision.value == expected
    assert (plan.make_model()._training_products is FLOAT32) == (expected == "float32")
    assert ("lacks AVX-512 BF16" in caplog.text) == (precision not in ("auto", expected))


@pytest.mark.usefixtures("_fast_cpu")
def test_failed_bfloat16_self_test_falls_back_to_float32_with_one_warning(monkeypatch, caplog):
    monkeypatch.setattr(bfloat16, "sum_outer_products", lambda *given: given[3].fill(0))
    with caplog.at_level(logging.WARNING):
        assert (
            bfloat16.select_training_matmuls("auto")
            is bfloat16.select_training_matmuls("auto")
            is FLOAT32
        )
    assert caplog.text.count("wrong results") == 1


@pytest.mark.usefixtures("_fast_cpu")
@pytest.mark.parametrize(
    ("kind", "options", "is_layered"),
    [
        ("deepfm", {}, False),
        ("deepfm", {}, True),
        ("dcn", {}, False),
        ("dcn", {"rank": 32}, False),
    ],
)
@pytest.mark.parametrize("size", [64, 600])
def test_training_is_close_to_float32_and_inference_is_equal(kind, options, is_layered, size):
    layout, rng = LAYOUTS["pooled"], np.random.default_rng(7)
    options, spec = {"dim": 16, "hidden": (64, 32), **options}, PipelineSpec(layout, initial_bias=0)
    plain, fast = (
        Pipeline(lambda _: build_model(kind, layout, options), replace(spec, precision=name))
        for name in ("float32", "auto")
    )
    inputs = random_inputs(rng, plain, layout, example_batch(rng, layout, size))
    dlogits = np.ones(size, np.float32)

    def trained(model):
        if is_layered:
            logits = model.forward_with_dense_part(inputs).logits
            return {"logits": logits, **flat(model.backward_layers(dlogits))}
        return {"logits": model.uncorrected_logits(inputs), **flat(model.backward(dlogits))}

    exact, close = trained(plain), trained(fast)
    for name, expected in exact.items():
        assert np.linalg.norm(close[name] - expected) <= 0.05 * np.linalg.norm(expected), name
    assert not np.array_equal(close["logits"], exact["logits"])
    np.testing.assert_array_equal(fast.forward(inputs), plain.forward(inputs))


@pytest.mark.parametrize(
    ("cpu", "changes", "expected"),
    [
        ("fast", {}, "bfloat16"),
        ("fast", {"model": {"kind": "dcn"}}, "bfloat16"),
        ("slow", {}, "float32"),
        ("fast", {"train": {"precision": "float32"}}, "float32"),
        ("fast", {"label": {"column": "label", "loss": "squared"}}, "float32"),
        ("fast", {"model": {"kind": "fm"}}, "float32"),
    ],
)
def test_resolved_plan_shows_the_precision_that_the_model_uses(monkeypatch, cpu, changes, expected):
    monkeypatch.setenv(bfloat16.VARIABLE, cpu)
    plan = resolve_plan(parse_job(job_text(**{"model": {"kind": "deepfm"}, **changes})))
    assert plan.mode.precision.value == expected
    assert (plan.make_model()._training_products is FLOAT32) == (expected == "float32")


def test_each_cluster_worker_chooses_the_precision_for_its_own_cpu(monkeypatch):
    text = job_text(model={"kind": "deepfm"}, store={"url": "s3://bucket/store"})
    plan = resolve_plan(parse_job(text), spread=ProcessCounts(workers=2))
    assert plan.mode.precision.value == "per worker"
    for cpu in ("slow", "fast"):
        monkeypatch.setenv(bfloat16.VARIABLE, cpu)
        assert (plan.make_model()._training_products is FLOAT32) == (cpu == "slow")
