"""Gradients against central differences."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

STEP = 1e-3


def check_gradients(forward, backward, inputs, rng, fixed=()) -> None:
    """Along a random direction of each table and variable. fixed: beginnings of the names of variables that learn otherwise."""
    dlogits = rng.normal(size=forward(inputs).shape).astype(np.float32)
    found = backward(dlogits)
    for kind, times in (("rows", 1), ("dense", len(dlogits))):
        for name, values in getattr(inputs, kind).items():
            if name.startswith(fixed):
                continue
            direction = rng.normal(size=values.shape).astype(np.float32)
            direction /= np.linalg.norm(direction)
            up, down = (
                forward(
                    replace(
                        inputs, **{kind: {**getattr(inputs, kind), name: values + step * direction}}
                    )
                ).astype(np.float64)
                for step in (STEP, -STEP)
            )
            slope = ((up - down) * dlogits).sum() / (2 * STEP)
            assert times * (getattr(found, kind)[name] * direction).sum() == pytest.approx(
                slope, rel=0.01, abs=0.004
            ), name
