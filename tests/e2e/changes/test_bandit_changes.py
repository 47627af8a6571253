"""A bandit keeps what it has learned if features are added."""

import numpy as np
import pytest

from tests.e2e.changes.test_stacking_changes import AGE, DEVICE, error, predict, trained, write
from tests.e2e.shop import ITEM, USER

pytestmark = pytest.mark.system

BANDIT = {"model": None, "pairs": None, "bandit": {"item": "item"}}


@pytest.mark.slow
def test_added_context_keeps_the_loss_and_is_then_learned(tmp_path):
    before = trained(tmp_path, [USER, ITEM], **BANDIT)
    assert error(before) < 0.2

    for features in [USER, ITEM, AGE], [DEVICE, USER, ITEM, AGE]:
        loaded = predict(write(tmp_path, features, **BANDIT))
        assert error(loaded) < 1.03 * error(before)
        assert trained(tmp_path, features, shards=2, **BANDIT) == pytest.approx(loaded, abs=1e-5)

    assert error(trained(tmp_path, features, count=5_000, **BANDIT)) < 0.9 * error(before)


def test_added_attributes_only_add_uncertainty(tmp_path):
    before = trained(tmp_path, [USER, ITEM], **BANDIT)

    keys = BANDIT | {"bandit": {"item": "item", "attributes": ["device", "age"]}}
    after = trained(tmp_path, [USER, ITEM, DEVICE, AGE], **keys)

    # Untrained weights add about the same variance to every example, which shrinks all logits alike.
    factors = np.log(after / (1 - after)) / np.log(before / (1 - before))
    assert 0.8 < factors.min() <= factors.max() < 1
