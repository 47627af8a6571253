"""Recommend orders items whose probabilities all round to 0 or 1, as those of a ranking loss can."""

import pytest

import trilith
from tests.e2e.shop import ITEM, PRICE, USER, records, shop_job, train

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.system


class ByPrice(torch.nn.Module):
    """The towers find the cheapest items first, and forward() prefers the most expensive ones."""

    def __init__(self, _, offset, labels):
        super().__init__()
        self.offset, self.labels = offset, labels

    def query_vectors(self, x):
        return 0 * x.embeddings["user"][:, :1] - 1

    def item_vectors(self, x):
        return x.scalars["price"]

    def forward(self, x):
        logits = self.offset + 20 * x.scalars["price"] + 0 * x.linear[:, None]
        return logits.repeat(1, self.labels)


LABELS = [{"column": "click"}, {"column": "age", "positive_if": "> 3"}]
DRAWN = {"label": None, "negatives": {"draw": {"columns": ["item", "price"]}}}


@pytest.mark.parametrize(
    ("offset", "keys"), [(90, {}), (-300, {}), (90, DRAWN), (90, {"label": None, "labels": LABELS})]
)
def test_items_are_ordered_by_their_logits(tmp_path, offset, keys):
    model = {"kind": "torch", "module": f"{__name__}:ByPrice", "raw_logits": True}
    arguments = {"offset": offset, "labels": 1 + ("labels" in keys)}
    job = shop_job(
        tmp_path,
        records(100, 10),
        model=model | {"arguments": arguments, "served_by": "torch"},
        features=[USER, ITEM, PRICE],
        serve={"recommend": {"item": "item"}},
        **keys,
    )
    train(job)
    assert trilith.load(job).recommend({"user": "new"}, 3).items == ("i9", "i8", "i7")
