"""The replicas of a job that has a model serve its embeddings to PyTorch modules."""

from __future__ import annotations

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import trilith  # noqa: E402
from tests.conditions import until  # noqa: E402
from tests.e2e.jobs import TORCH, write_job  # noqa: E402
from tests.e2e.served_models import DEADLINE_S, is_ready  # noqa: E402
from tests.e2e.servers.test_lookups import SERVE, train, write_fm  # noqa: E402
from trilith.base.errors import SpecError  # noqa: E402
from trilith.cluster.admin.client import AdminClient  # noqa: E402
from trilith.ps.store.records.serving_record import ModelSource  # noqa: E402
from trilith.serving.client import PredictClient  # noqa: E402
from trilith.serving.errors import RequestRefusedError  # noqa: E402
from trilith.torch import Embedding, connect_replicas  # noqa: E402

pytestmark = pytest.mark.system


def test_a_module_reads_the_embeddings_of_a_pytorch_model(tmp_path):
    job = write_job(tmp_path, model=TORCH, store={"url": "store"}, serve=SERVE)
    trained = train(job)
    with (
        trilith.Job(job).serve() as loop,
        connect_replicas(loop.address, timeout_s=DEADLINE_S) as replicas,
    ):
        module = Embedding(TORCH["dim"], table=replicas["item"]).eval()
        assert module(trained["id"]).tolist() == trained["embedding"]


def test_a_module_keeps_reading_its_own_model_after_a_promotion(tmp_path):
    other = write_fm(
        tmp_path / "other", job="other", source={"format": "synthetic", "records": 500}
    )
    train(other)
    job = write_fm(tmp_path, admin={"listen": "127.0.0.1:0"})
    trained = train(job)

    with (
        trilith.Job(job).serve() as loop,
        AdminClient(loop.admin_address) as admin,
        connect_replicas(loop.address, timeout_s=DEADLINE_S) as replicas,
    ):
        module = Embedding(4, table=replicas["item"]).eval()
        source = ModelSource("", other.read_text(), other.name, str(other.parent))
        admin.add_model(source, 0.9, new_columns=False)
        until(lambda: is_ready(admin, "other"))
        assert module(trained["id"]).tolist() == trained["embedding"]

        admin.promote("other", max_behind_s=1e9)
        assert module(trained["id"]).tolist() == trained["embedding"]

        with connect_replicas(loop.address, timeout_s=DEADLINE_S) as promoted:
            module = Embedding(4, table=promoted["item"]).eval()
            assert module(trained["id"]).tolist() != trained["embedding"]

            admin.promote("small", max_behind_s=1e9)
            admin.remove_model("other")
            with PredictClient(loop.address, timeout_s=DEADLINE_S) as client:
                until(lambda: len(client.get_model().models) == 1)
            with pytest.raises(RequestRefusedError, match="has no model 'other'"):
                module(trained["id"])


def test_rows_of_another_dimension_are_rejected(tmp_path):
    # NumPy would broadcast embeddings of this dimension without an error.
    job = write_fm(tmp_path, dim=1)
    with (
        trilith.Job(job).serve() as loop,
        connect_replicas(loop.address, timeout_s=DEADLINE_S) as replicas,
        pytest.raises(SpecError, match="dimension 1 instead of 4"),
    ):
        replicas.read(np.ones(1, np.uint64), {}, dim=4)
