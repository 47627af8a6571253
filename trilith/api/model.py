"""The public Model class, which trains and predicts in the calling process.

*Keys* are the settings of a job file as a dict. A Model holds the keys that its user has *given*. Its first training
creates a `Fitted`, which holds the engine, and the keys completed with the feature kinds that the data suggests.
"""

from __future__ import annotations

import html
import os
import threading
import uuid
from copy import deepcopy
from dataclasses import astuple
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, cast

import numpy as np

from trilith.api.blas_threads import one_blas_thread
from trilith.api.errors import NotFittedError, warn
from trilith.api.fitted import Fitted
from trilith.api.frames import Frame, as_records, to_plain_value
from trilith.api.input_data import as_input_data
from trilith.api.model_keys import (
    build_job_keys,
    check_keys,
    is_recommender,
    job_from_keys,
    model_kind,
    require_keys,
    with_default_pair_counts,
    with_in_memory_source,
)
from trilith.api.progress_line import progress_line
from trilith.api.table_data import TableData
from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError
from trilith.ingest.errors import RecordsError
from trilith.job.recipe.intercept import INTERCEPT
from trilith.job.schema.problems import did_you_mean
from trilith.job.spec_builder import build_spec
from trilith.job.tasks import task_type
from trilith.ps.store.removals.skips import pack_skip_history, unpack_skip_history
from trilith.ps.withdrawals import Withdrawals

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    import pyarrow as pa

    from trilith.api.file_data import FileData
    from trilith.api.inline.recommendations import InlineRecommender
    from trilith.api.model_keys import Keys
    from trilith.api.model_report import ModelReport
    from trilith.base.arrays import F32
    from trilith.engine.engine import Engine
    from trilith.ingest.stream.events import EventChunk
    from trilith.model.models.pytorch.inputs import ModuleInputs
    from trilith.serving.exploration.policies import Explore, Slate
    from trilith.serving.recommend_messages import Item, Recommendation, Where
    from trilith.serving.requests import FeatureValue
    from trilith.tools.scoring.records import ExampleReader


def _with_lock[Method: Callable[..., Any]](method: Method) -> Method:
    """Make a method of Model wait for calls from other threads. Even predictions write to shared buffers."""

    @wraps(method)
    def locked(self: Model, *arguments: Any, **options: Any) -> Any:
        with self._lock:
            return method(self, *arguments, **options)

    return cast("Method", locked)


class Model:
    """A model that trains and predicts in this process, with the same engine as a job. Thread-safe.

    Data may be a pandas or Polars DataFrame, an Arrow table, a dict of columns, a list of records, or a path.

    Args:
        kind: "logistic", "fm", "deepfm", "dcn" or "recommender", or the job file's `model` section. A recommender takes
            the columns `user` and `item`, and its `features` are the item's attributes. With a label it is a feed,
            whose `context` can list features of the request. The default is "fm", with `pairs="auto"` if the label is
            binary: label counts of the feature pairs that the first data suggests then correct its predictions. With
            `bandit={"item": FEATURE}`, leave the kind out, and see choose().
        label: The column to predict, or the `label` section. A list of these gives a multi-task model.
        time: The column with each record's time, or the `event_time` section. Tables are sorted by it.
        features: Column names or `features` entries, or a mapping from names to kinds or entries. The default is all
            columns without another role, except times. A missing kind is inferred as by `trilith init`. In doubt,
            floats are numeric and integers and strings are categorical, with a DataWarning. See `settings`.
        **keys: Other keys of a job file, such as `statistics="auto"`. Keys of its `model`, `label` and `train` sections
            can be passed directly, such as `dim=16`, `loss="squared"` or `passes=2`.

    Examples:
        >>> import trilith
        >>> clicks = {"item": ["lamp", "chair"] * 500, "click": [1, 0] * 500}
        >>> model = trilith.Model(label="click").fit(clicks)
        >>> model.predict({"item": ["lamp", "chair"]}).round().tolist()
        [1.0, 0.0]
    """

    # The model that choose() uses before any training, with the columns and types that it was built for.
    _untrained: tuple[dict[str, type], Fitted] | None = None

    def __init__(
        self,
        kind: str | Mapping[str, Any] | None = None,
        *,
        label: str | Mapping[str, Any] | Sequence[Any] | None = None,
        time: str | Mapping[str, Any] | None = None,
        features: Sequence[Any] | Mapping[str, Any] | None = None,
        **keys: Any,
    ) -> None:
        self._given = build_job_keys(kind, label, time, features, keys)
        self._folder = Path.cwd()
        check_keys(self._given, self._folder)
        has_default_kind = kind is None and "kind" not in keys.get("model", ())
        if has_default_kind:
            self._given = with_default_pair_counts(self._given)
        self._fitted: Fitted | None = None
        # For each column whose role choose() has shown: True if it varied among the candidates, and False if it was
        # in the context. A new Fitted gets this dict, infers a bandit's attributes from it, and adds to it.
        self._varies: Keys = {}
        # The keys of a loaded job that concern its services, as YAML.
        self._services = ""
        self._lock = threading.RLock()

    @_with_lock
    def fit(self, data: Any, y: Any = None, *, shuffle: bool = True) -> Self:
        """Train a new model in one pass over the data, and return it. Deleted users and withdrawn items stay so.

        Args:
            data: The records. Invalid ones are skipped with a DataWarning.
            y: The labels, if `data` does not have them.
            shuffle: Whether to train on a table or on sorted files in a seeded random order. Event times keep their order.

        Raises:
            UnusableDataError: If too many records are invalid.
        """
        return self._train_new_model(data, y, shuffle=shuffle, is_stream_start=False)

    def _train_new_model(self, data: Any, y: Any, *, shuffle: bool, is_stream_start: bool) -> Self:
        opened = self._open_data(data, y, self._given, shuffle)
        fitted = Fitted.create_untrained(
            opened, self._given, self._folder, self._varies, is_stream_start=is_stream_start
        )
        if self._fitted is not None:
            replaced = self._fitted.engine
            fitted.engine.inherit_removals(replaced.removal_notice())
            fitted.engine.stored_withdrawals = replaced.stored_withdrawals
        fitted.train(opened, is_first=True)
        self._fitted = fitted
        self._untrained = None
        return self

    @_with_lock
    def partial_fit(self, data: Any, y: Any = None, *, shuffle: bool | None = None) -> Self:
        """Train the model further, and return it.

        A table that the model has trained on before is trained on again, but does not count in the metrics.
        Of a file, only new records are read, as in a job.

        Unusable data leaves the model unchanged. After an interruption, repeat the call to finish it.

        Args:
            shuffle: See fit(). By default, only a bandit keeps the order, because a server trains it on feedback in the
                order of arrival.
        """
        shuffle = task_type(self._given).shuffles_updates if shuffle is None else shuffle
        if self._fitted is None:
            return self._train_new_model(data, y, shuffle=shuffle, is_stream_start=True)
        self._fitted.train(self._open_data(data, y, self._job_keys, shuffle), is_first=False)
        return self

    @_with_lock
    def predict(self, data: Any) -> F32:
        """Return one probability or number for each row, in the order of the rows. Extra columns are ignored.

        Returns:
            An array, with one column per label for a multi-task model, and one value per item with `explode`.
                A row with an invalid value gets NaN, with a DataWarning.
        """
        from trilith.api.inline.predictions import predict_chunks

        self._check_can_predict()
        engine = self._require_engine("predict")
        reader, chunks = self._open_for_prediction(data, engine)
        with one_blas_thread(), progress_line():
            values, rejected = predict_chunks(engine, reader, chunks)

        if rejected:
            row, reason = next(iter(rejected.items()))
            warn(f"{len(rejected):,} rows cannot be predicted and get NaN; row {row}: {reason}")
        return values if values.shape[1] > 1 else values[:, 0]

    def predict_one(self, x: Mapping[str, Any]) -> Any:
        """Return one record's prediction as a float, or a dict by label for a multi-task model.

        A missing key is a missing value. Raises RecordsError if a value is invalid.
        """
        self._check_can_predict()
        with self._lock:  # @_with_lock would add a measurable call
            fitted = self._fitted or self._new_model([_to_record(x)])
            predictions = fitted.single_record_runner.predict(_to_record(x))
        return dict(zip(fitted.heads, predictions, strict=True)) if fitted.heads else predictions[0]

    @_with_lock
    def choose(
        self,
        context: Mapping[str, Any] | None,
        candidates: Any,
        places: int | None = None,
        request_id: str | int | None = None,
        explore: Explore | None = None,
    ) -> Slate:
        """Choose the candidates to show, as a server of this model would. This also works before any training.

        Train on the outcomes with partial_fit or learn_one.

        Args:
            context: The features that all candidates share. Extra columns are ignored, as in the candidates.
            candidates: A list of records, a dict of columns or a DataFrame. A repeated item is chosen at most once.
            places: The number of candidates to show. The default is that of `explore`, or else 1.
            request_id: Seeds the random draws. Without it, each call uses a new random seed.
            explore: The policy. By default, a model with uncertainty estimates uses Optimistic, and other models choose
                their best predictions.

        Raises:
            BadRequestError: If an argument is invalid.
            RecordsError: If a record is invalid.

        Examples:
            >>> import trilith
            >>> clicks = {"item": ["lamp", "chair"] * 500, "click": [1, 0] * 500}
            >>> model = trilith.Model(label="click", bandit={"item": "item"}).fit(clicks)
            >>> model.choose({}, {"item": ["chair", "lamp"]}, request_id="r1").candidates.tolist()
            [1]
        """
        self._check_can_predict()
        if not isinstance(candidates, list | tuple):
            frame = Frame(candidates)
            candidates = frame.table(frame.names).to_pylist()
        shared = _to_record({} if context is None else context)
        records = [*map(_to_record, candidates)]
        if not records:
            raise RecordsError("there are no candidates to choose from; pass at least one")

        fitted = self._fitted or self._cached_untrained_model(
            [shared | record for record in records]
        )
        fitted.flushed_engine()  # finishes the pending work of learn_one()
        fitted.record_column_roles(shared, records)
        seed = uuid.uuid4().hex if request_id in (None, "") else str(request_id)
        with one_blas_thread():
            return fitted.chooser.choose(shared, records, places, explore, seed)

    @_with_lock
    def recommend(
        self,
        user: Any = None,
        k: int = 10,
        *,
        session: FeatureValue = None,
        guest: FeatureValue = None,
        where: Where | None = None,
        exclude: FeatureValue = None,
        max_per: Mapping[str, int] | None = None,
        page: str = "",
        include_had: bool = False,
        explore: Explore | None = None,
        request_id: str | int | None = None,
    ) -> Recommendation:
        """Return the top k items, as a server of this model would. See PredictClient.recommend for the options.

        Items are returned as strings, even if the model trained on integers. To compare them with an integer
        column, convert them: `[int(item) for item in best.items]`.

        Other kinds than "recommender" need `serve={"recommend": {"item": FEATURE}}`, and their first call
        after training reads all items.

        Args:
            user: The user's ID, a mapping with the features of the context, or None for a visitor without an ID.

        Raises:
            BadRequestError: If an argument is invalid.

        Examples:
            >>> import trilith
            >>> log = {"user": [n // 2 for n in range(400)], "item": ["tent", "stove", "pen", "ink"] * 100}
            >>> model = trilith.Model("recommender", user="user", item="item").fit(log)
            >>> best = model.recommend(session=["tent"], k=1)
            >>> best.items, best.reasons
            (('stove',), ('after tent',))
        """
        from trilith.serving.recommend_messages import build_recommend_request

        recommender = self._require_recommender("recommend")
        # A pandas Series has items() too, but it is a record only if its index holds names.
        is_record = hasattr(user, "items") and all(
            isinstance(name, str) for name, _ in user.items()
        )
        if is_record:
            context = _to_record(user)
        elif np.ndim(user):
            raise SpecError("recommend takes one user; call it once for each user")
        else:
            context = {} if user is None else {recommender.user_column(): to_plain_value(user)}

        request = build_recommend_request(
            context,
            k,
            where,
            exclude,
            session=session,
            guest=guest,
            explore=explore,
            max_per=max_per,
            page=page,
        )
        request.request_id = "" if request_id is None else str(request_id)
        request.include_had = include_had
        with one_blas_thread():
            return recommender.recommend(request)

    @_with_lock
    def similar(
        self,
        items: FeatureValue,
        k: int = 10,
        *,
        context: Mapping[str, Any] | None = None,
        where: Where | None = None,
        exclude: FeatureValue = None,
        max_per: Mapping[str, int] | None = None,
        page: str = "",
    ) -> Recommendation:
        """Return the k items most similar to one item or several. See recommend() and PredictClient.similar."""
        from trilith.serving.recommend_messages import build_recommend_request, encode_similar_to

        recommender = self._require_recommender("similar")
        request = build_recommend_request(
            None if context is None else _to_record(context),
            k,
            where,
            exclude,
            max_per=max_per,
            page=page,
        )
        request.similar_to.extend(encode_similar_to(items))
        with one_blas_thread():
            return recommender.recommend(request)

    @_with_lock
    def update_items(self, items: Any) -> None:
        """Add items or change their attributes. See Client.update_items for the records.

        Raises:
            RecordsError: If a field is unknown or a value is invalid. The model is then unchanged.

        Examples:
            >>> import trilith
            >>> model = trilith.Model("recommender", user="user", item="item", features=["price"])
            >>> model.update_items([{"item": "lamp", "price": 19.5}, {"item": "desk", "price": 89.5}])
            >>> model.withdraw_items("desk")
            >>> model.recommend("ada").items
            ('lamp',)
            >>> model.get_items("desk")
            [Item(item='desk', state='withdrawn', attributes={'price': 89.5})]
        """
        records = as_records(items)
        if not records:
            return
        # Only a recommender can get its items before any training.
        if not is_recommender(self._given):
            self._require_engine("update_items")
        fitted = self._fitted or self._new_model(records)
        fitted.items.update(records)
        self._fitted = fitted

    @_with_lock
    def withdraw_items(self, items: FeatureValue) -> None:
        """Remove one item or several from all recommendations, until they are restored."""
        self._require_fitted("withdraw_items").items.withdraw(items)

    @_with_lock
    def restore_items(self, items: FeatureValue) -> None:
        """End the withdrawal of one item or several."""
        self._require_fitted("restore_items").items.restore(items)

    @_with_lock
    def get_items(self, items: FeatureValue) -> list[Item]:
        """Return the state and the attributes of one item or several."""
        return self._require_recommender("get_items").get_items(items)

    def learn_one(self, x: Mapping[str, Any], y: Any = None) -> None:
        """Train on one record. `y` is its label, or a dict of labels, unless `x` has them.

        Raises:
            RecordsError: If a value is invalid. The model is then unchanged.
        """
        self._check_label(y)
        with self._lock:
            fitted = self._fitted or self._new_model([_to_record(x)])
            record = _to_record(x)
            if isinstance(y, dict):
                record.update(y)
            elif y is not None:
                record[fitted.label] = y
            self._fitted = fitted.learn_one(record)

    @property
    @_with_lock
    def metrics(self) -> dict[str, Any]:
        """The progressive metrics, for which each example was predicted before the model trained on it.

        The keys are those of `trilith train --json`, such as auc, log_loss, rmse, hr@10 and verdict.
        """
        return self._build_report("metrics").metrics()

    @property
    @_with_lock
    def history(self) -> pa.Table:
        """The progressive metrics by window of time, as an Arrow table.

        `begin` and `end` are times, or record numbers if the model has no time. The window's length suits the
        first data, unless you pass `metrics={"window": "1d"}`. The latest 1,000 windows are kept.
        """
        return self._build_report("history").history()

    @property
    def settings(self) -> dict[str, Any]:
        """The model's settings as the keys of a job file. Once trained, they include the inferred kinds and pairs.

        If all inferred kinds are numeric, they also include the feature `_intercept`. It is a constant ID that
        lets the model train per example, and needs no column of its own.
        """
        return deepcopy({key: value for key, value in self._job_keys.items() if value != {}})

    @_with_lock
    def embeddings(self, feature: str) -> pa.Table:
        """Return an Arrow table with a feature's original values (`id`), linear `weight` and `embedding`."""
        engine = self._require_engine("embeddings")
        require_keys(self._job_keys, "Model.embeddings")
        known = {entry.name: entry for entry in engine.spec.examples.features.fid_features}
        if feature not in known:
            raise SpecError(
                f"there is no feature {feature} with embeddings{did_you_mean(feature, known)}; there "
                f"are {', '.join(known) or 'none'}"
            )

        table, unknown = engine.ids.embeddings(
            known[feature], engine.spec.make_model().leading_zeros
        )
        if unknown:
            warn(
                f"{unknown:,} IDs of {feature} are null, because only their hashes are stored; a job "
                "keeps the values of a categorical feature with keep_names: true"
            )
        return table

    @_with_lock
    def module(self) -> Any:
        """Return a copy of the trained `torch.nn.Module`, on the CPU and in eval() mode.

        Changes to the copy do not affect the model, and further training does not affect the copy.

        Raises:
            SpecError: If the model is not of kind "torch".
        """
        from trilith.api.inline.module_access import ModuleAccess

        return ModuleAccess(self._require_engine("module")).copy_module()

    @_with_lock
    def module_inputs(self, data: Any) -> ModuleInputs:
        """Return the tensors that the PyTorch module gets to predict some records, as one batch in their order.

        They include the trained embeddings, the scaled numbers, and the stored histories, attributes and statistics.
        `model.module()(model.module_inputs(data))` gives the logits before the base rate and any corrections.

        Raises:
            SpecError: If the model is not of kind "torch".
            RecordsError: If a record is invalid.
        """
        from trilith.api.inline.module_access import ModuleAccess

        engine = self._require_engine("module_inputs")
        return ModuleAccess(engine).build_inputs(*self._open_for_prediction(data, engine))

    @_with_lock
    def digest(self) -> str:
        """Return a hash of the whole model, which equals that of `trilith train --digest` on the same data."""
        return self._require_engine("digest").digest()

    @_with_lock
    def save(self, folder: str | os.PathLike[str], *, overwrite: bool = False) -> None:
        """Write the model to a folder, for `trilith.load(folder)` and `trilith serve FOLDER/job.yaml`.

        It replaces an earlier save, but keeps other files and the job's other keys. If the folder's model has
        been trained further, that checkpoint is kept as a snapshot, with a DataWarning.

        Args:
            overwrite: Delete all earlier checkpoints that are not snapshots already, including newer training.
        """
        fitted = self._require_fitted("save")
        if "://" in os.fspath(folder):
            raise SpecError(f"save() writes a local folder; save there, and copy it to {folder}")
        from trilith.api import saved_folder

        path = Path(folder).expanduser()
        saved_folder.save(fitted.engine, fitted.job, path, self._services, overwrite=overwrite)

    @_with_lock
    def report(self) -> str:
        """Return the model's report as an HTML page. A notebook shows it in place of the model."""
        return self._build_report("report").page(self.settings)

    @_with_lock
    def __repr__(self) -> str:
        from trilith.tools.report.outcome import likely_cause, run_verdict

        kind = model_kind(self._job_keys)
        fitted = self._fitted
        if fitted is None:
            return f"<trilith.Model {kind}, not trained>"
        ledger = fitted.flushed_engine().ledger
        features = (
            feature for feature in self._job_keys["features"] if feature["name"] != INTERCEPT
        )
        kinds = ", ".join(f"{feature['name']} ({feature['kind']})" for feature in features)
        progress = fitted.flushed_engine().progress()
        verdict = run_verdict(progress, ledger.metrics).text
        if cause := likely_cause(progress, ledger.metrics):
            verdict += f" Likely cause: {cause}."
        return f"<trilith.Model {kind} on {kinds}; {ledger.examples:,} examples. {verdict}>"

    @_with_lock
    def _repr_html_(self) -> str | None:
        if self._fitted is None or self._fitted.flushed_engine().ledger.metrics.is_empty:
            return None
        # The frame keeps the report's styles apart from those of the notebook.
        page = html.escape(self.report())
        return f'<iframe srcdoc="{page}" style="width:100%;height:920px;border:0"></iframe>'

    @_with_lock
    def __getstate__(self) -> dict[str, Any]:
        from trilith.api.inline import saving

        fitted = self._fitted
        model = (
            None if fitted is None else (fitted.keys, saving.copy_state(fitted.flushed_engine()))
        )
        return {
            "given": self._given,
            "folder": self._folder,
            "model": model,
            "services": self._services,
            "withdrawals": None if fitted is None else astuple(fitted.engine.withdrawals.current),
            "deletions": {} if fitted is None else fitted.engine.deletions.ids,
            "skips": None if fitted is None else pack_skip_history(fitted.engine.skips),
        }

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        """Restore the result of __getstate__(). Only "given", "folder" and "model" are required.

        "model" is None for an untrained model, and otherwise the completed keys and a copy of the engine's state.
        """
        self._given = state["given"]
        self._folder = state["folder"]
        self._fitted = None
        self._services = state.get("services", "")
        self._lock = threading.RLock()
        self._varies = {}

        if state["model"] is not None:
            from trilith.api.inline import saving

            keys, copy = state["model"]
            job = job_from_keys(with_in_memory_source(keys), self._folder)
            engine = saving.engine_from_copy(build_spec(job), copy, SystemClock())
            engine.withdrawals.current = Withdrawals(*state.get("withdrawals", ()))
            engine.stored_withdrawals = engine.withdrawals.current
            # copy_state() has purged these IDs.
            engine.adopt_deletions(
                engine.deletions.with_ids(state.get("deletions", {}), purged_at=1)
            )
            if packed := state.get("skips"):
                engine.skips = unpack_skip_history(packed)
            self._fitted = Fitted(keys, job, engine, self._given)

    @property
    def _job_keys(self) -> Keys:
        """The given keys, completed with the inferred ones once the model is trained."""
        return self._given if self._fitted is None else self._fitted.keys

    def _train_another_pass(self, data: Any) -> None:
        """Make another pass over the table of fit(). partial_fit() would count a tiny table as new."""
        if self._fitted is not None:
            self._fitted.train(
                self._open_data(data, None, self._job_keys, shuffle=False), is_first=True
            )

    def _require_fitted(self, method: str) -> Fitted:
        """Return the trained model, after it has trained on any buffered records. Raises NotFittedError."""
        if self._fitted is None:
            raise NotFittedError(
                f"{method} needs a trained model; call fit, partial_fit or learn_one"
            )
        self._fitted.flushed_engine()
        return self._fitted

    def _require_recommender(self, method: str) -> InlineRecommender:
        return self._require_fitted(method).recommender

    def _require_engine(self, method: str) -> Engine:
        return self._require_fitted(method).engine

    def _check_can_predict(self) -> None:
        """Raise SpecError for a recommender, which cannot predict a record."""
        # require_keys() words the error. It reads the compatibility table, which is too slow to do for each record.
        if "Predict" not in task_type(self._given).calls:
            require_keys(self._given, "Model.predict")

    def _check_label(self, y: Any) -> None:
        """Raise SpecError if `y` is given to a recommender that has no label."""
        if y is not None and not (self._given.get("label") or self._given.get("labels")):
            require_keys(self._given, "argument y")

    def _build_report(self, method: str) -> ModelReport:
        from trilith.api.model_report import ModelReport

        fitted = self._require_fitted(method)
        if fitted.single_calls:  # learn_one() checks the metrics only now and then
            fitted.check_metrics()
        return ModelReport(fitted.engine)

    def _open_data(self, data: Any, y: Any, keys: Keys, shuffle: bool) -> TableData | FileData:
        """Open data for training, with `y` as its label column. The key `source.shuffle` can forbid shuffling."""
        self._check_label(y)
        opened = as_input_data(data, keys, self._folder)
        if isinstance(opened, TableData):
            opened.shuffles = shuffle and keys["source"].get("shuffle") is not False
        elif not shuffle:
            opened.keep_order()

        if isinstance(y, str):
            raise SpecError(f"y takes the labels themselves; pass label={y!r} to Model instead")
        if y is not None:
            if not isinstance(opened, TableData) or "label" not in keys:
                raise SpecError("y needs a table and a single label; put the labels into the data")
            opened.frame.add(keys["label"]["column"], y)
        return opened

    def _open_for_prediction(
        self, data: Any, engine: Engine
    ) -> tuple[ExampleReader, Iterable[EventChunk]]:
        opened = as_input_data(data, self._job_keys, self._folder)
        reader, chunks = opened.open_for_prediction(
            engine.spec.examples, engine.clock.now_us(), engine.event_ts_us
        )
        if reader.lacks_time:
            warn("the data has no time column, so features of the time use the current time")
        if reader.lacks_slates:
            warn("the data has no slate column, so all rows are predicted as one slate")
        return reader, chunks

    def _cached_untrained_model(self, records: list[dict[str, Any]]) -> Fitted:
        """Return a cached untrained model. Its feature kinds do not bind the first training."""
        types = {name: type(value) for record in records for name, value in record.items()}
        if self._untrained is None or self._untrained[0] != types:
            self._untrained = types, self._new_model(records)
        return self._untrained[1]

    def _new_model(self, records: list[dict[str, Any]]) -> Fitted:
        """Return an untrained model whose feature kinds come from these records."""
        data = TableData(records, self._given, self._folder)
        return Fitted.create_untrained(
            data, self._given, self._folder, self._varies, is_stream_start=True
        )


def _to_record(x: Any) -> dict[str, Any]:
    """Return a copy of a mapping, with string keys and plain Python values. Raises RecordsError for anything else."""
    # Most records are dicts of strings and integers, which need no conversion.
    if type(x) is dict:
        for name, value in x.items():
            if type(name) is not str or (type(value) is not str and type(value) is not int):
                break
        else:
            return x.copy()

    if not hasattr(x, "items"):
        raise RecordsError(
            f"a record must be a mapping such as {{'user': 7}}; found {type(x).__name__}"
        )
    return {str(name): to_plain_value(value) for name, value in x.items()}
