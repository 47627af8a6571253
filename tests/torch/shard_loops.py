"""One training loop for a model whose embeddings are local or on shards, and the job that holds them."""

from __future__ import annotations

import io
from contextlib import nullcontext
from functools import cache

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from trilith.model.fids import make_fid
from trilith.torch import Embedding, EmbeddingBag

# The PyTorch optimizer of each kind of table.
OPTIMIZERS = {
    "sgd": torch.optim.SGD,
    "adagrad": torch.optim.Adagrad,
    "adam": torch.optim.SparseAdam,
}
DIM = 4
SEED = 7
TTL_S = 25
FIRST_S = 1_700_000_000
STEP_S = 10
STEPS = 16
# One, two and three ranks can divide a batch evenly.
BATCH = 12
PASSES = 2
USERS = [f"user-{number}" for number in range(60)]
TAGS = list(range(-5, 25))
PADDING = 0


def job_options():
    """Return the options of tables_job(). Each kind of optimizer has a table with the features of one model."""
    rules = {"user": {"ttl": f"{TTL_S}s", "admission": {"after": 2}, "keep_names": True}, "tag": {}}
    features = [
        {"name": f"{kind}_{name}", "kind": "categorical", "table": kind, **its_rules}
        for kind in OPTIMIZERS
        for name, its_rules in rules.items()
    ]
    initializer = {"kind": "normal", "scale": 0.1}
    tables = {
        kind: {"dim": DIM, "optimizer": {"kind": kind}, "initializer": initializer}
        for kind in OPTIMIZERS
    }
    serve = {"lookup": ["adagrad_user", "adagrad_tag"], "max_candidates": 16}
    return {"features": features, "tables": tables, "train": {"seed": SEED}, "serve": serve}


class Model(nn.Module):
    """A layer on a user and a bag of tags. Without `tables`, it is the local twin of the model on shards.

    Initial values depend on the keys, so the twin takes the job's feature IDs as its IDs.
    """

    def __init__(self, kind, tables=None):
        super().__init__()
        self.kind = kind
        self.is_local = tables is None
        if tables is None:
            options = {"seed": SEED, "init_std": 0.1}
            self.user = Embedding(DIM, min_count=2, ttl_s=TTL_S, **options)
            self.tag = EmbeddingBag(DIM, padding_idx=self._ids("tag", PADDING).item(), **options)
        else:
            self.user = Embedding(DIM, table=tables[f"{kind}_user"])
            self.tag = EmbeddingBag(DIM, padding_idx=PADDING, table=tables[f"{kind}_tag"])

        torch.manual_seed(0)
        self.layer = nn.Linear(2 * DIM, 1)

    def forward(self, users, tags):
        rows = [self.user(self._ids("user", users)), self.tag(self._ids("tag", tags))]
        return self.layer(torch.cat(rows, 1))[:, 0]

    @torch.no_grad()
    def weights(self):
        """Return the embedding of every ID and the layer's weights, in one array."""
        users = self.user(self._ids("user", USERS))
        tags = self.tag(self._ids("tag", [[tag] for tag in TAGS]))
        return torch.cat([users.flatten(), tags.flatten(), self.layer.weight[0]]).numpy()

    def stored_users(self):
        return [user for user in USERS if self._ids("user", user) in self.user]

    def _ids(self, feature, values):
        if not self.is_local:
            return values
        slot = 2 * list(OPTIMIZERS).index(self.kind) + (1 if feature == "user" else 2)
        return np.vectorize(lambda value: _fid(slot, value), [np.uint64])(np.array(values, object))


_fid = cache(make_fid)


class Loop:
    """Trains a model with a scheduler, clipping and gradient accumulation.

    rank_lag_s: How much earlier each rank's batch is than that of the next rank.
    """

    def __init__(self, model, rank_lag_s=0):
        self.model = model
        self.wrapper = model
        self.step = 0
        self.rank_lag_s = rank_lag_s

        tables = [model.user.handle, model.tag.handle]
        self.optimizer = OPTIMIZERS[model.kind](tables, lr=0.2)
        self.layer_optimizer = torch.optim.SGD(model.layer.parameters(), lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)

    def wrap(self):
        self.wrapper = DistributedDataParallel(self.model)
        return self

    def train_until(self, end):
        while self.step < end:
            self.backward()
            nn.utils.clip_grad_norm_(self.model.parameters(), 0.3)
            self.optimizer.step()
            self.layer_optimizer.step()
            self.scheduler.step()
            self.step += 1
        return self

    def backward(self):
        is_wrapped = self.wrapper is not self.model
        rank = torch.distributed.get_rank() if is_wrapped else 0
        ranks = torch.distributed.get_world_size() if is_wrapped else 1
        self.model.zero_grad()
        self.model.user.set_time(FIRST_S + STEP_S * self.step + self.rank_lag_s * rank)

        for part in range(PASSES):
            users, tags, labels = (column[rank::ranks] for column in batch(self.step, part))
            is_syncing = part == PASSES - 1 or not is_wrapped
            with nullcontext() if is_syncing else self.wrapper.no_sync():
                nn.functional.mse_loss(self.wrapper(users, tags), labels).backward()

    def save(self):
        """Return a checkpoint as the bytes of a file."""
        state = {name: part.state_dict() for name, part in self._parts().items()}
        file = io.BytesIO()
        torch.save({**state, "step": self.step}, file)
        return file.getvalue()

    def load(self, checkpoint):
        state = torch.load(io.BytesIO(checkpoint), weights_only=True)
        for name, part in self._parts().items():
            part.load_state_dict(state[name])
        self.step = state["step"]
        return self

    def _parts(self):
        return {"model": self.model, "optimizer": self.optimizer, "scheduler": self.scheduler}


def batch(step, part):
    random = np.random.default_rng([step, part])
    labels = torch.from_numpy(random.normal(1.0, 1.0, BATCH)).float()
    return random.choice(USERS, BATCH).tolist(), random.choice(TAGS, (BATCH, 3)), labels


def assert_same_weights(model, twin):
    np.testing.assert_allclose(model.weights(), twin.weights(), rtol=0, atol=1e-5)
    assert model.stored_users() == twin.stored_users()
