"""A collection on a job's shards trains like a local one, with one push for all its tables."""

from __future__ import annotations

from functools import partial

import pytest

torch = pytest.importorskip("torch")

from tests.tables.jobs import tables_job  # noqa: E402
from tests.torch.test_collection import FEATURES, MODES, batch_of, embed, train  # noqa: E402
from trilith.base.errors import SpecError  # noqa: E402
from trilith.tables.session import TableSession  # noqa: E402
from trilith.torch import EmbeddingBagCollection, connect  # noqa: E402

pytestmark = pytest.mark.system

SEED = 7
TTL_S = 45
ADAGRAD = partial(torch.optim.Adagrad, lr=0.1, initial_accumulator_value=0.1)


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    dims = {name: dim for name, dim in FEATURES.items() if isinstance(dim, int)}
    rules = {"kind": "categorical", "ttl": f"{TTL_S}s", "admission": {"after": 2}}
    features = [{"name": name, "table": f"of_{dim}", **rules} for name, dim in dims.items()]
    tables = {f"of_{dim}": {"dim": dim} for dim in dims.values()}
    folder = tmp_path_factory.mktemp("job")
    with tables_job(
        folder, shards=2, features=features, tables=tables, train={"seed": SEED}
    ) as job:
        yield job


def assert_same_output(collection, expected):
    with torch.no_grad():
        outputs = [
            torch.cat([embed(module, batch_of(step)) for step in range(14)])
            for module in (collection, expected)
        ]
    assert outputs[1].any()
    torch.testing.assert_close(*outputs, rtol=0, atol=1e-5)


def test_training_and_resuming_equal_those_of_a_local_collection(job):
    local = EmbeddingBagCollection(FEATURES, mode=MODES, seed=SEED, min_count=2, ttl_s=TTL_S)
    train(local, ADAGRAD, range(6), has_time=True)

    with connect(job.store) as tables:
        collection = EmbeddingBagCollection(FEATURES, mode=MODES, tables=tables)
        saved = train(collection, ADAGRAD, range(3), has_time=True).state_dict()
        train(collection, ADAGRAD, range(3, 6), has_time=True)
        assert_same_output(collection, local)
        with TableSession(job.store) as session:
            assert session.mark().startswith("step-6-")

    with connect(job.store) as tables:
        resumed = EmbeddingBagCollection(FEATURES, mode=MODES, tables=tables)
        resumed.load_state_dict(saved)
        train(resumed, ADAGRAD, range(3, 6), has_time=True)
        for module in (resumed, local):
            module.assign("history", [1, 13], torch.ones(2, 4))
        assert_same_output(resumed, local)


@pytest.mark.parametrize(
    ("features", "options", "message"),
    [
        ({"user": 4, "item": 8}, {}, "'item' has the size 8, but its table 'of_4' has dim: 4"),
        ({"user": 4, "shop": 4}, {}, "'shop' is not among those of the job"),
        ({"user": 4}, {"min_count": 2}, "min_count cannot be set"),
    ],
)
def test_the_job_decides_the_features_and_their_options(job, features, options, message):
    with connect(job.store) as tables, pytest.raises(SpecError, match=message):
        EmbeddingBagCollection(features, tables=tables, **options)


def test_export_is_rejected(job):
    with connect(job.store) as tables, pytest.raises(SpecError, match="does not support export"):
        EmbeddingBagCollection(FEATURES, tables=tables).export("user")
