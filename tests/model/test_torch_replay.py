"""A stored trace predicts as its module does, or raises an error."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from tests.model.module_versions import Version
from trilith.model.models.pytorch.changes.replay import Replay, ReplayError, TracedModel
from trilith.model.models.pytorch.changes.trace import Trace

torch = pytest.importorskip("torch")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Within one folder, each module is checked and traced only once."""
    return tmp_path_factory.mktemp("job")


def replay_of(version):
    spec = version.spec.make_model().core.variables.spec
    dense = {name: value.weights for name, value in version.dense.items()}
    return spec, Replay(Trace.decode(version.description.trace), spec, dense)


def assert_replays(version):
    version.predict()
    spec, replay = replay_of(version)
    for size in (1, 23):
        arrays = spec.synthetic_inputs(size)
        expected = spec.logits(version.layers, [*map(torch.tensor, arrays)]).detach().numpy()
        assert np.allclose(replay.predict(arrays), expected, atol=1e-5)


@pytest.mark.parametrize(
    ("module", "arguments"),
    [
        *((name, {}) for name in ("Din", "Experts", "Dlrm", "FiBiNet", "Cin", "AutoInt", "Named")),
        ("Dcn", {"norm": True}),
        ("Encoders", {"recurrent": True}),
        ("Mmoe", {"labels": "click like"}),
        ("Adds", {"term": "linear"}),
        ("Adds", {"term": "in_place"}),
    ],
)
def test_a_trace_predicts_as_its_module(folder, module, arguments) -> None:
    version = Version(folder, module, **arguments)
    assert_replays(version)
    assert_replays(version.as_earlier_release())


def test_a_range_check_does_not_prevent_a_replay(folder) -> None:
    assert_replays(Version(folder, "Adds", term="one_hot"))


def test_a_replay_uses_the_stored_buffers(folder) -> None:
    version = Version(folder, "Buffered").change(skipped=1)
    assert_replays(version)

    core = version.spec.make_model().core
    without_code = replace(core.variables.spec, path="gone:Module")
    model = TracedModel(version.description.trace, without_code, has_heads=False)
    assert model.dense_shapes() == core.dense_shapes()


@pytest.mark.parametrize(
    ("module", "arguments", "reason"),
    [
        ("Routed", {}, "shapes|cannot be replayed"),
        ("Domains", {}, "values in Python"),
        ("Adds", {"term": "branch"}, "values in Python"),
        ("Adds", {"term": "listed"}, "values in Python"),
        ("Adds", {"term": "trimmed"}, "values in Python"),
        ("Adds", {"term": "packed"}, "shapes"),
        ("Adds", {"term": "large"}, "too large"),
    ],
)
def test_a_trace_that_holds_only_for_its_examples_is_rejected(
    folder, module, arguments, reason
) -> None:
    version = Version(folder, module, **arguments)
    with pytest.raises(ReplayError, match=reason):
        replay_of(version)
    with pytest.raises(ReplayError, match=reason):
        replay_of(version.as_earlier_release())
