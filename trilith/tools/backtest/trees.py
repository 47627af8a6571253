"""LightGBM, retrained each period on the same features and statistics as the job's model."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.loss import sigmoid
from trilith.tools.backtest.methods import BaseRate, iter_chunks

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import F32, I64, U64
    from trilith.job.model_spec import ModelSpec
    from trilith.tools.backtest.replay import ReplayedLog

# LightGBM needs its examples in memory, so it trains on at most this many of the latest.
MOST_EXAMPLES = 1_000_000
_SETTINGS = {
    "learning_rate": 0.1,
    "num_leaves": 31,
    "bagging_fraction": 0.8,
    "bagging_freq": 5,
    "lambda_l2": 5,
    "max_bin": 63,
    "bin_construct_sample_cnt": 20_000,
    "boost_from_average": False,
    "feature_pre_filter": False,
    "num_threads": 1,
    "force_col_wise": True,
    "verbose": -1,
    "seed": 1,
}
_LEAF_EXAMPLES = 100
# Each tree uses half of the columns, but at least this many.
_TREE_COLUMNS = 16
_MOST_TREES = 300
# Early stopping ends after this many trees without an improvement.
_PATIENCE = 10
# This share of the latest labels chooses the number of trees.
_HELD_OUT = 0.2
# A feature with one ID per example is one column, in which this many of its most frequent IDs are categories.
_CATEGORIES = 200
# Of a list feature, this many of the most frequent IDs each get a column with their count.
_LIST_COLUMNS = 16


class BoostedTrees:
    """Gradient-boosted trees. Early stopping chooses their number, and they are then fitted to all labels."""

    name = "LightGBM"
    is_incremental = False

    def __init__(
        self,
        lightgbm: Any,
        plan: ModelSpec,
        log: ReplayedLog,
        between_trees: Callable[[], None],
    ) -> None:
        of_numbers = plan.train.metrics.of_numbers
        statistics = plan.examples.features.statistics
        keys = () if statistics is None else statistics.counted
        # The features that have statistics of their own, and not only in combination with other features.
        self._counted = {key.of[0] for key in keys if len(key.of) == 1}
        self._lightgbm = lightgbm
        self._log = log
        self._is_regression = of_numbers
        self._callbacks = [lambda _: between_trees()]
        self._base_rate = BaseRate(log, of_numbers=of_numbers)
        # The sorted IDs of each feature that the trees can distinguish.
        self._ids: dict[str, U64] = {}
        self._booster: Any = None

    def retrain(self, known: I64) -> None:
        log = self._log
        lightgbm = self._lightgbm
        rows = known[~np.isnan(log.labels[known])][-MOST_EXAMPLES:]
        self._base_rate.retrain(rows)
        self._booster = None
        held_out_from = int(len(rows) * (1 - _HELD_OUT))
        if not held_out_from:
            return

        self._ids = {name: self._most_frequent_ids(name, rows) for name in log.examples.columns}
        inputs = np.concatenate([self._features(chunk) for chunk in iter_chunks(rows)])
        settings = _SETTINGS | {
            "objective": "regression" if self._is_regression else "binary",
            "min_data_in_leaf": min(_LEAF_EXAMPLES, max(1, len(rows) // 20)),
            "feature_fraction": min(1.0, max(0.5, _TREE_COLUMNS / inputs.shape[1])),
        }
        # Features without offsets have one ID per example. _features() puts their columns first.
        category_columns = sum(column.offsets is None for column in log.examples.columns.values())
        data = lightgbm.Dataset(
            inputs,
            log.labels[rows],
            weight=None if log.weights is None else log.weights[rows],
            init_score=np.full(len(rows), self._initial_score()),
            categorical_feature=[*range(category_columns)],
            params=settings,
        ).construct()

        trial = lightgbm.train(
            settings,
            data.subset(np.arange(held_out_from)),
            _MOST_TREES,
            valid_sets=[data.subset(np.arange(held_out_from, len(rows)))],
            callbacks=[*self._callbacks, lightgbm.early_stopping(_PATIENCE, verbose=False)],
        )
        trees = max(1, trial.best_iteration)
        self._booster = lightgbm.train(settings, data, trees, callbacks=self._callbacks)

    def predict(self, rows: I64) -> F32:
        scores = np.full(len(rows), self._initial_score(), np.float32)
        if self._booster is not None:
            scores += self._booster.predict(self._features(rows), raw_score=True, num_threads=1)
        return scores if self._is_regression else sigmoid(scores)

    def _initial_score(self) -> float:
        mean = self._base_rate.mean
        return mean if self._is_regression else math.log(mean / (1 - mean))

    def _features(self, rows: I64) -> F32:
        """Return the categories, the counts of IDs in lists, and the numbers, as float32[n, columns]."""
        categories = []
        counts = []
        for name, ids in self._ids.items():
            column = self._log.examples.columns[name].take(rows)
            is_listed = np.isin(column.fids, ids)
            codes = np.searchsorted(ids, column.fids)
            if column.offsets is None:
                categories.append(np.where(is_listed, codes, np.nan))
            else:
                row_of_entry = np.repeat(np.arange(len(rows)), column.lengths)
                counts.append(np.zeros((len(rows), max(1, len(ids)))))
                np.add.at(counts[-1], (row_of_entry[is_listed], codes[is_listed]), 1)
        numbers = self._log.examples.dense[rows]
        return np.column_stack([*categories, *counts, numbers]).astype(np.float32)

    def _most_frequent_ids(self, name: str, rows: I64) -> U64:
        """Return a feature's most frequent IDs, sorted."""
        column = self._log.examples.columns[name].take(rows)
        ids, counts = np.unique(column.fids, return_counts=True)
        most = _CATEGORIES if column.offsets is None else _LIST_COLUMNS
        if len(ids) > most and name in self._counted:
            most = 0  # Trees overfit many categories, and the statistics describe these IDs.
        return np.sort(ids[np.argsort(-counts, kind="stable")[:most]])
