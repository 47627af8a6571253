"""A mature stacked regression fits a sample of a shared or very dense stream, and loses little."""

from dataclasses import replace

import numpy as np
import pytest

from tests.ps.test_stacking import excess_loss, merged, stream
from trilith.model.batch import Batch
from trilith.model.features import FeatureLayout
from trilith.model.stages.stacking import STACKING, StackingStage
from trilith.model.stages.stage import LabelStage, PipelineSpec
from trilith.ps.optimizers.links import LinkLoss
from trilith.ps.optimizers.sampling import sample_by_error
from trilith.ps.optimizers.stacking import _HOLD_OUT_STRIDE, StackedRegression, _term_layout
from trilith.ps.optimizers.summary import Summary
from trilith.ps.stream import Span

# As in a job, a renewal replaces only some of the stumps.
SPEC = StackedRegression(inputs=4, linear=(0, 1, 2), stumps=32)
PIPELINE = PipelineSpec(FeatureLayout((), numbers=tuple("abcd")), options={STACKING: None})


def sample_size(update, spec=SPEC):
    """Return the number of examples in an update, which is approximate for a summary."""
    if update.ndim == 2:
        return update.shape[1]
    return _HOLD_OUT_STRIDE * Summary.unpack(update, _term_layout(spec).summary).held_out.shape[1]


def train(examples, share, variable=None, *, size=2_048, gap_us=0, spec=SPEC):
    """Return the variable after some examples of stream(), and the share of them that it has fitted."""
    x, logits, _, labels = examples
    variable = variable or merged(spec, np.empty((7, 0), np.float32))
    stage, fitted = StackingStage(PIPELINE), 0
    stage._regression = spec
    stage.set_stream_share(share)
    for rows in np.arange(len(x)).reshape(-1, size):
        spans = (Span("log", rows[0], rows[-1] + 1),)
        batch = Batch(size, {}, x[rows], gap_us * rows, labels[rows], spans)
        batch.event_ts_us[0] -= 10**8  # a late event
        samples = stage.update(logits[rows], batch, {STACKING: variable[0]})[STACKING]
        merged(spec, samples, variable)
        fitted += sample_size(samples, spec)
    return variable, fitted / len(x)


@pytest.fixture
def mature():
    return train(stream(307_200), 1 / 8)[0]


@pytest.mark.parametrize(
    ("share", "size", "gap_us", "fitted"),
    [
        (1, 2_048, 0, 1),
        (1, 2_048, 100, 1),
        (1, 2_048, 10, 1 / 4),
        (1, 512, 10, 1),
        (1 / 8, 2_048, 10**6, 1 / 8),
        (1 / 100, 2_048, 0, 1 / 16),
        (1 / 8, 64, 0, 1),
    ],
)
def test_the_sample_depends_on_workers_and_density(mature, share, size, gap_us, fitted):
    actual = train(stream(4_096), share, mature, size=size, gap_us=gap_us)[1]
    assert actual == pytest.approx(fitted, rel=0.02)


@pytest.mark.parametrize(("share", "is_summary"), [(1, False), (1 / 2, True)])
def test_only_workers_that_share_a_stream_push_summaries(mature, share, is_summary):
    x, logits, _, labels = stream(2_048)
    stage = StackingStage(PIPELINE)
    stage._regression = SPEC
    stage.set_stream_share(share)
    batch = Batch(2_048, {}, x, 10 * np.arange(2_048), labels)
    update = stage.update(logits, batch, {STACKING: mature[0]})[STACKING]
    assert sample_size(update) < 1_024
    assert (update.ndim == 1) == is_summary


def test_a_young_regression_and_one_with_a_new_input_fit_every_example(mature):
    assert train(stream(16_384), 1 / 8)[1] == 1
    mature[0][3] = 0
    assert train(stream(8_192), 1 / 8, mature)[1] == 1


@pytest.mark.parametrize("bias", [-1.0, -6.0])
def test_a_sample_is_reproducible_and_keeps_most_of_the_gain(bias):
    examples = stream(204_800, bias=bias)
    whole, sampled, again = (train(examples, share)[0][0] for share in (1, 1 / 8, 1 / 8))
    np.testing.assert_array_equal(sampled, again)
    assert excess_loss(sampled, bias) < excess_loss(whole, bias) + 0.05


def test_a_sampled_regression_that_has_become_harmful_recovers():
    old = stream(307_200)
    old[0][:, :2] = old[0][:, 1::-1]
    variable, _ = train(old, 1 / 8)
    assert excess_loss(variable[0]) > 2
    assert excess_loss(train(stream(32_768, 2), 1 / 8, variable)[0][0]) < 1.02
    assert excess_loss(train(stream(307_200, 3), 1 / 8, variable)[0][0]) < 0.5


@pytest.mark.parametrize("seed", range(4))
def test_the_weight_of_a_rare_input_stays_small_in_a_sample(seed):
    random, n, variable = np.random.default_rng(seed), 20_480, None
    for _ in range(25):
        examples = stream(n, random.integers(2**32))
        examples[0][:, 2] = np.where(random.random(n) < 0.0005, random.normal(9, 2, n), np.nan)
        variable, _ = train(examples, 1 / 16, variable, spec=replace(SPEC, is_eager=True))
        assert abs(variable[0][4, 0]) < 0.5  # the true weight is 0


@pytest.mark.parametrize("link", ["logit", "identity", "log"])
def test_a_sample_is_unbiased_and_keeps_rare_labels(link):
    positions = np.arange(1_024)
    labels, logits = positions % 256 == 1, np.full(1_024, 0 if link == "identity" else -5.5)
    loss, totals = LinkLoss(link, labels, 1e6 * (positions % 4)), np.zeros(1_024)
    for key in range(2_000):
        rows, counts = sample_by_error(loss, logits, 1 / 8, b"%d" % key)
        assert labels[rows].sum() == 4
        totals[rows] += counts / 2_000
    assert not totals[::4].any()
    np.testing.assert_allclose(totals.reshape(-1, 4).mean(axis=0), loss.weights[:4], rtol=0.03)


def test_each_label_is_sampled_and_a_weightless_batch_is_skipped(mature):
    x, logits, _, labels = stream(2_048)
    stacking = StackingStage(PIPELINE)
    stacking._regression = SPEC
    stage = LabelStage(stacking, ["click"], "click")
    stage.set_stream_share(1 / 8)
    batch = Batch(2_048, {}, x, np.zeros(2_048, np.int64), labels[:, None])
    dense = {stage.variable: mature[0]}
    assert sample_size(stage.update(logits[:, None], batch, dense)[stage.variable]) == 256
    assert not stage.update(logits[:, None], replace(batch, weights=0 * labels), dense)
