"""The saved form of the metrics' settings."""

import msgpack

from trilith.worker.metrics.spec import LoopLabel, LoopSpec, MetricsSpec


def test_saved_settings_read_back_whole():
    labels = LoopLabel("click", "click"), LoopLabel("buy", "buy", 10, conditions=(0,))
    loop = LoopSpec("click", item_ttl_s=39, unlogged=("price",), labels=labels)
    heads = ("click", False), ("buy", True)
    for spec in (MetricsSpec(), MetricsSpec(group_by=("user",), heads=heads, loop=loop)):
        saved = msgpack.unpackb(msgpack.packb(spec.to_dict()))
        assert saved == spec.to_dict()
        assert MetricsSpec.from_dict(saved) == spec

    assert MetricsSpec.from_dict(saved).loop.value_weights == {"click": 1, "buy": 10}


def test_the_short_form_of_older_states_gets_the_defaults():
    saved = MetricsSpec().to_dict()
    for name in ("of_numbers", "heads", "shown", "top_k", "has_labels", "loop", "ranked"):
        del saved[name]
    assert MetricsSpec.from_dict(saved) == MetricsSpec()

    saved["loop"] = ["click", 60.0, True, True, False]
    assert MetricsSpec.from_dict(saved) == MetricsSpec(loop=LoopSpec("click", pending_s=60))
