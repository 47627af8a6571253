"""The synthetic click log of the README and the tutorials."""

import numpy as np
import pytest

import trilith


def test_longer_log_extends_a_shorter_one_and_depends_on_the_seed():
    short = trilith.synthetic_clicks(1)
    assert trilith.synthetic_clicks(np.int64(2))[:10_000].equals(short)
    assert not trilith.synthetic_clicks(1, seed=1).equals(short)


def test_the_log_spans_its_days_in_order_and_new_items_keep_arriving():
    clicks = trilith.synthetic_clicks(10)
    times, items = clicks["time"].to_numpy(), clicks["item"].to_numpy()
    assert (times[1:] > times[:-1]).all()
    assert len(np.unique(times.astype("datetime64[D]"))) == 10
    assert np.isin(items[-10_000:], items[:50_000], invert=True).mean() > 0.01


@pytest.mark.parametrize("wrong", [{"days": 0}, {"days": 1.5}, {"days": "7"}, {"seed": -1}])
def test_invalid_argument_is_named_in_the_error(wrong):
    with pytest.raises(trilith.SpecError, match=f"{next(iter(wrong))} must be an integer"):
        trilith.synthetic_clicks(**wrong)
