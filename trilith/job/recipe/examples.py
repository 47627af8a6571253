"""Resolve how records become examples: features, labels, event time and deduplication."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from trilith.ingest.joiner.spec import ACTION, REQUEST
from trilith.ingest.sources.ordering.passes import strip_pass_suffix
from trilith.job.recipe.pooling import DefaultPooling
from trilith.job.recipe.recommender import selection_rules
from trilith.job.schema.events import EVENT_TIMES
from trilith.job.schema.problems import did_you_mean
from trilith.job.tasks import task_of
from trilith.job.tasks.labels import model_heads
from trilith.model.assembly.catalog_updates import UpdateRule
from trilith.model.assembly.event_time import EventTimeSpec, OffsetClock
from trilith.model.columns.computed import ComputedColumn, import_function
from trilith.model.features import FeatureSpec, IdSequence, ValueFeature
from trilith.model.features.numeric import STANDARDIZED, Numeric
from trilith.model.features.vector import EncodedText
from trilith.worker.stream.event_keys import UniqueEvents

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.job.model_spec import TrainedModel
    from trilith.job.recipe.feature_slots import FeatureSlots
    from trilith.job.schema.event_source import UniqueSection
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.assembly.explode import ExplodeSpec
    from trilith.model.features import Feature
    from trilith.model.features.availability import Availability
    from trilith.model.value import ValueFormula
    from trilith.ps.features import Features

_UNIQUE_PATH = ("source", "unique")
# The source formats whose values cannot be lists.
FORMATS_WITHOUT_LISTS = ("csv", "tsv")
# Maps each setting that a sequence feature inherits to the key, `of` or `aligned_with`, that names its origin.
_INHERITED = dict.fromkeys(("slot", "table", "ttl", "admission", "learning_rate"), "of")
_INHERITED |= dict.fromkeys(("last", "oldest_first", "padding"), "aligned_with")


def build_feature_spec(
    job: LoadedJob,
    slots: FeatureSlots,
    learned: TrainedModel | None = None,
    stored: Features | None = None,
) -> FeatureSpec:
    """Build the job's features with the given order and slots. Raises JobFileError.

    learned: The stored model, if any. Numeric features that were trained without scaling stay unscaled.
    stored: The features of the stored or base model, which fix the versions of text encoders, the
        default pooling of lists and the kind of learned scaling.
    """
    sections = job.settings.features
    names = [section.name for section in sections]
    unscaled = set() if learned is None else _unscaled_features(learned, names)
    stored_settings = _stored_settings(learned, stored)
    is_squared = {label.loss for label in job.settings.label_sections} == {"squared"}
    pooling = DefaultPooling(job, learned, stored)

    features: dict[int, Feature] = {}  # by their index in the job file
    for place, section in enumerate(sections):
        path = ("features", place)
        if section.name in names[:place]:
            job.reject(
                (*path, "name"), f"found {section.name} twice; give every feature a name of its own"
            )
        with job.located_at(*path):
            feature = section.to_feature(slots.slots[place], is_unscaled=section.name in unscaled)
        _check_members(job, place, feature, names)
        _check_separator(job, place, feature)

        feature = feature.with_folder(job.code_folder)
        may_have_stored_encoder = learned is not None or feature.name in stored_settings
        if isinstance(feature, EncodedText) and may_have_stored_encoder:
            with job.located_at(*path):
                feature = feature.with_pinned_encoder(stored_settings.get(feature.name))
        if "pooling" not in section.model_fields_set:
            feature = pooling.apply(feature)
        if isinstance(feature, Numeric) and feature.normalised:
            # A stored feature keeps its kind of scaling. A new one is standardized if all labels use the squared loss.
            scale = stored_settings.get(feature.name, {}).get("scale")
            is_standardized = (scale == STANDARDIZED) if scale else is_squared
            feature = replace(feature, standardised=is_standardized)
        if isinstance(feature, IdSequence):
            _check_inherited_keys(job, place, feature)
            feature = replace(feature, keeps_gaps=job.settings.model.kind == "torch")
        features[place] = feature

    with job.located_at("features"):
        spec = FeatureSpec(
            tuple(features[place] for place in slots.order),
            job.settings.missing_strings,
            _computed_columns(job),
            held=_values_in_requests(job),
            recommended=_recommended_feature_name(job, features.values()),
            item=_item_feature_name(job, features.values()),
            drawn=drawn_negative_settings(job),
            selection=selection_rules(job),
            value=resolve_value(job),
        )
    _check_drawn_columns(job, spec)
    return spec


def _stored_settings(
    learned: TrainedModel | None, stored: Features | None
) -> dict[str, dict[str, str]]:
    """Return the settings of each stored feature that is not being reset."""
    reset = () if learned is None else learned.reset
    return {
        feature.name: dict(feature.settings)
        for feature in stored or ()
        if feature.name not in reset
    }


def _values_in_requests(job: LoadedJob) -> dict[str, Any]:
    """Return the fixed value in requests of each feature that sets `in_requests`."""
    values = {
        section.name: getattr(section, "in_requests", None) for section in job.settings.features
    }
    return {name: value for name, value in values.items() if value is not None}


def _check_members(job: LoadedJob, place: int, feature: Feature, names: Sequence[str]) -> None:
    """Reject a feature, such as a cross, that refers to a feature which is not in `names`."""
    section = job.settings.features[place]
    for member in feature.member_names:
        if member not in names:
            # Report the error at the key whose value is this name. Otherwise the name is in the list `of`.
            key = next((key for key, value in section if value == member), "of")
            job.reject(
                ("features", place, key),
                f"found {member}, which is not a feature{did_you_mean(member, names)}; allowed: "
                f"{', '.join(name for name in names if name != section.name)}",
            )


def _check_separator(job: LoadedJob, place: int, feature: Feature) -> None:
    """Reject a list feature without a separator if the source's format has no lists."""
    section = job.settings.features[place]
    needs_lists = (
        isinstance(feature, ValueFeature) and feature.has_many and feature.separator is None
    )
    if needs_lists and job.settings.source.format in FORMATS_WITHOUT_LISTS:
        job.reject(
            ("features", place),
            f"{section.name} has no separator, and {job.settings.source.format} files have no "
            'lists; set one, such as separator: "|", or separator: "," for lists written by '
            "Python, JSON or PostgreSQL",
        )


def _check_inherited_keys(job: LoadedJob, place: int, feature: IdSequence) -> None:
    """Reject a sequence feature that sets a key which it inherits from another feature."""
    section = job.settings.features[place]
    for key in sorted(section.model_fields_set & _INHERITED.keys()):
        parent = getattr(feature, _INHERITED[key])
        if parent:
            job.reject(("features", place, key), f"{parent} decides this setting; set it there")


def _check_drawn_columns(job: LoadedJob, spec: FeatureSpec) -> None:
    """Reject a job whose drawn negatives replace only some of the columns of one feature."""
    draw = job.settings.drawn_negatives
    if not draw:
        return

    for feature in spec.fid_features:
        # Ignore computed columns. For a drawn negative, they are computed again from their inputs.
        columns = [name for name in feature.columns if name not in (job.settings.computed or {})]
        is_drawn = [name in draw.columns for name in columns]
        if any(is_drawn) and not all(is_drawn):
            problem = f"{' and '.join(columns)} are parallel lists; draw all of them or none"
            job.reject(("negatives", "draw", "columns"), problem)


def _item_feature_name(job: LoadedJob, features: Collection[Feature]) -> str | None:
    """Return the name of the feature that identifies a request's candidates, or None if it is not known."""
    id_columns = {feature.name: feature.columns[0] for feature in features if feature.reads == "id"}
    impressions = job.settings.serve.impressions
    logged_column = impressions.item if impressions else None
    candidate_column = id_columns.get(task_of(job).candidate or "")

    # Take the first of these columns that an ID feature reads. The first two may be None, which matches no column.
    for preferred in (logged_column, candidate_column, "item", "item_id"):
        for name, column in id_columns.items():
            if column == preferred:
                return name
    return None


def _recommended_feature_name(job: LoadedJob, features: Collection[Feature]) -> str | None:
    """Return the name of the item feature for top-k retrieval, or None without retrieval. Raises JobFileError."""
    settings = job.settings
    path = ("serve", "recommend") if settings.serve.recommend else ("candidates",)
    _check_availability_key(job, features)
    item = task_of(job).item
    # A recommender or feed names its item feature in model.item, and its task already validates that key.
    if item is None or item == job.document.value_at(("model", "item")):
        return item

    fixed_in_requests = _values_in_requests(job)
    allowed = [
        feature.name
        for feature in features
        if feature.reads == "id"
        and not feature.is_stateful
        and feature.name not in fixed_in_requests
        and feature.columns[0] not in (settings.computed or {})
    ]
    if item not in allowed:
        job.reject(
            (*path, "item"),
            f"found {item}, which is not a categorical feature that requests "
            f"carry{did_you_mean(item, allowed)}; allowed: {', '.join(allowed) or 'none'}",
        )
    return item


def resolve_availability(job: LoadedJob, features: FeatureSpec) -> Availability | None:
    """Return the rule that tells from an item's attribute whether the item is available, or None if the job has none."""
    section = job.settings.serve.recommend
    if section is None or section.available is None:
        return None
    from trilith.model.features.availability import Availability

    [feature] = (feature for feature in features.features if feature.name == section.available)
    return Availability(feature, section.unavailable)


def _check_availability_key(job: LoadedJob, features: Collection[Feature]) -> None:
    """Raise JobFileError unless serve.recommend.available is unset, or names a suitable attribute."""
    section = job.settings.serve.recommend
    if section is None:
        return
    if section.available is None:
        if section.unavailable is not None:
            why = "no attribute has these values; set serve.recommend.available too"
            job.reject(("serve", "recommend", "unavailable"), why)
        return

    attributes = (feature for feature in features if feature.attribute_of == section.item)
    allowed = [
        feature.name for feature in attributes if not (feature.is_vector or feature.has_many)
    ]
    if section.available not in allowed:
        job.reject(
            ("serve", "recommend", "available"),
            f"found {section.available}, which is not a categorical or numeric feature with "
            f"attribute_of: {section.item}{did_you_mean(section.available, allowed)}; allowed: "
            f"{', '.join(allowed) or 'none'}",
        )


def drawn_negative_settings(job: LoadedJob) -> tuple[int, int] | None:
    """Return (negatives per record, size of the pool to draw them from), as set in negatives.draw.

    Returns None unless the job recommends items and generates its negatives by replacing the item.
    """
    settings = job.settings
    draw = settings.drawn_negatives
    section = settings.serve.recommend
    if draw is None or section is None:
        return None

    item_features = (
        feature.to_feature() for feature in settings.features if feature.name == section.item
    )
    is_drawn = any(name in draw.columns for feature in item_features for name in feature.columns)
    return (draw.per_record, draw.pool) if is_drawn else None


def catalog_update_rule(job: LoadedJob, labels: Sequence[str]) -> UpdateRule | None:
    """Return the rule that recognizes catalog updates among raw records, or None if the job can have none.

    labels: The columns in which a catalog update has no value, besides those of other features.

    A record with an ID and its attributes, but no label or other feature, is an update. A record with only the ID of a
    recommended item is one too, unless the job draws negatives. Such a job's clicks have no label, so the record may be
    an anonymous click.

    A *mark* is a true or false value in the column "@update", which overrides these tests. Only a job that recommends
    items and draws negatives by replacing the item reads marks. In any other job that draws negatives, a record with
    only an item ID is never an update.
    """
    settings = job.settings
    if settings.explode is not None:
        return None

    computed = {name: column.of for name, column in (settings.computed or {}).items()}
    missing = settings.missing_strings
    features = [section.to_feature() for section in settings.features]
    if settings.drawn_negatives is None:
        return UpdateRule.from_features(features, labels, computed, missing, task_of(job).item)

    # Without the recommended item as its last argument, the rule does not match a record that has only an item ID.
    rule = UpdateRule.from_features(features, labels, computed, missing)
    if rule is None:
        return None
    draws_recommended_items = drawn_negative_settings(job) is not None
    return replace(rule, reads_marks=draws_recommended_items)


def join_bypass_rule(job: LoadedJob) -> UpdateRule | None:
    """Return the rule that recognizes the records which the joiner forwards without matching them to an impression.

    These are catalog updates, and a feed's events that belong to no request.
    """
    rule = catalog_update_rule(job, (REQUEST, ACTION))
    events = task_of(job).outside_events
    if rule is None or events is None:
        return rule

    # Such an event has an item and a user or guest, but no request and no action. However, a job may read the event's
    # type, such as "purchase", from the column ACTION. That column may then have a value.
    item_column = events.column
    event_type_column = events.event or ""
    user_columns = filter(None, [events.user, events.guest])
    empty_columns = {REQUEST, ACTION} - {event_type_column}
    return rule.with_feed_events(item_column, user_columns, empty_columns)


def _computed_columns(job: LoadedJob) -> tuple[ComputedColumn, ...]:
    columns = []
    for name, section in (job.settings.computed or {}).items():
        with job.located_at("computed", name):
            function = import_function(section.function, job.document.folder)
            columns.append(ComputedColumn(name, function, dict(section.of)))
    return tuple(columns)


def _unscaled_features(learned: TrainedModel, names: Sequence[str]) -> Collection[str]:
    """Return the numeric features that the stored model was trained on without scaling.

    Old checkpoints that do not record feature names never scaled any feature.
    """
    stored = learned.description.features
    if stored is None:
        return names
    return {feature.name for feature in stored if dict(feature.settings).get("scale") == "1"}


def features_with_stored_names(job: LoadedJob, features: FeatureSpec) -> tuple[ValueFeature, ...]:
    """Return the features whose original ID strings are stored."""
    wanted = {
        section.name for section in job.settings.features if getattr(section, "keep_names", False)
    }
    # A sequence feature stores original IDs if the feature that it refers to (`of`) does. The recommended item feature
    # is an exception, because storing the original ID of each item in a sequence would add that item to the catalog.
    shared = wanted - {features.recommended}
    wanted |= {feature.name for feature in features.fid_features if feature.target in shared}

    return tuple(
        feature
        for feature in features.features
        if isinstance(feature, ValueFeature) and feature.name in (*wanted, features.recommended)
    )


def resolve_value(job: LoadedJob) -> ValueFormula | None:
    """Return the weighted sum of predicted labels by which the job ranks items (serve.value). Raises JobFileError.

    Returns None if the job ranks by its first label.
    """
    serve = job.settings.serve
    weights = serve.value
    path: tuple[str, ...] = ("serve", "value")
    if serve.recommend is not None and serve.recommend.value is not None:
        if weights is not None:
            job.reject(path, "serve.recommend.value is set too; keep one of them")
        weights = serve.recommend.value
        path = ("serve", "recommend", "value")
    if weights is None:
        return None

    from trilith.model.value import ValueFormula

    # `conditions` has every label in the model's order, each with the labels that must be positive for it to count.
    conditions = {head.name: head.conditions for head in model_heads(job)}
    if not conditions:
        job.reject(path, "a value weights several labels; list them in labels, or leave value out")
    for name in weights:
        if name not in conditions:
            hint = f"{did_you_mean(name, conditions)}; allowed: {', '.join(conditions)}"
            job.reject((*path, name), f"{name} is not a label{hint}")
    if not any(weights.values()):
        job.reject(path, "every item would have the value 0; give a label another weight")

    return ValueFormula(
        tuple(weights.get(name, 0.0) for name in conditions), (*conditions.values(),)
    )


def resolve_explode(
    job: LoadedJob, wanted: Sequence[str], features: FeatureSpec
) -> ExplodeSpec | None:
    """Return the rule for expanding a record into several examples, or None. Raises JobFileError.

    wanted: The columns that the job reads.
    """
    section = job.settings.explode
    if section is None:
        return None

    source_format = job.settings.source.format
    if section.separator is None and source_format in FORMATS_WITHOUT_LISTS:
        job.reject(
            ("explode",),
            f'explode has no separator, and {source_format} files have no lists; set one, such as separator: "|"',
        )

    # `lists` maps columns of the examples to columns of the records. In a plain list, both have the same name.
    columns: Any = section.lists
    lists = columns if isinstance(columns, dict) else {name: name for name in columns}
    vectors = {
        name for feature in features.features if feature.is_vector for name in feature.columns
    }
    # The entries of a list of vectors are not split further.
    whole = tuple(record_column for name, record_column in lists.items() if name in vectors)
    spec = replace(
        section,
        lists=lists,
        missing=features.missing,
        optional=features.counted_feature_names,
        whole=whole,
    )
    shared = dict.fromkeys(name for name in wanted if name not in spec.output_columns)
    return replace(spec, repeated=tuple(shared))


def resolve_event_time(job: LoadedJob) -> EventTimeSpec | OffsetClock:
    """Return how event time is determined: from a timestamp column, or else from the record order."""
    section = job.settings.event_time
    if section is None:
        implied = EVENT_TIMES.get(job.settings.source.format)
        return OffsetClock() if implied is None else EventTimeSpec(*implied)

    path = ("event_time",)
    if section.unit is not None and section.format is not None:
        job.reject((*path, "format"), "format cannot be combined with unit; keep one of them")
    if (section.column is None) == (section.records_per_s is None):
        job.reject(
            path,
            "give either column, or records_per_s to use the order of the records as time",
        )

    if section.records_per_s is not None:
        if (section.unit, section.format, section.zone) != (None, None, None):
            job.reject(
                path, "unit, format and zone describe a column; leave them out, or give column"
            )
        return OffsetClock(step_us=max(1, round(1e6 / section.records_per_s)))
    with job.located_at(*path):
        return EventTimeSpec(
            section.column or "", section.format or section.unit or "auto", section.zone
        )


def resolve_timestamps(job: LoadedJob) -> EventTimeSpec | None:
    """Return how to read the records' timestamps, or None if the record order serves as time."""
    time = resolve_event_time(job)
    return time if isinstance(time, EventTimeSpec) else None


def has_event_time(job: LoadedJob) -> bool:
    """Return whether events have a time, from a column or from a configured record rate."""
    return job.settings.event_time is not None or job.settings.source.format in EVENT_TIMES


def resolve_deduplication(job: LoadedJob) -> UniqueEvents | None:
    """Return the deduplication settings, or None if it is off. Raises JobFileError."""
    settings = job.settings
    section: UniqueSection | None = getattr(settings.source, "unique", None)
    if section is None:
        return None

    if section.column in (settings.computed or {}):
        job.reject(
            _UNIQUE_PATH, f"found {section.column}, which is computed; name a column of the records"
        )
    if section.within < 1:
        job.reject((*_UNIQUE_PATH, "within"), "the window is below a second; set it to 1s or more")

    draw = settings.drawn_negatives
    return UniqueEvents(
        section.column,
        section.within if has_event_time(job) else None,
        each=1 if draw is None else draw.per_record + 1,
        missing=settings.missing_strings,
        name_in_source=strip_pass_suffix,
    )
