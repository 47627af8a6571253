"""Read each record's weight, which takes the place of a label in a recommender's job."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.base.reasons import Reason, ReasonCode
from trilith.model.features.rows import MISSING
from trilith.model.fids import MISSING_IDENTITY, column_fids
from trilith.model.labeling.labels import LabelSpec
from trilith.model.logged_columns import POSITION_COLUMN, SOURCE
from trilith.model.record_kinds import Kind

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, U8, U64, Bool
    from trilith.model.features.rows import InputRows
    from trilith.model.labeling.sample_weights import WeightSpec

_SUBJECT = "model"
_LARGEST_WEIGHT = 100  # the largest event weight; the job-file key model.weights has the same limit


@dataclass(frozen=True, slots=True)
class EventWeights(LabelSpec):
    """A reader of each record's weight, on which a recommender trains instead of a label.

    A record without a user or guest only adds its item to the catalog, and has the weight 0.

    column, user, guest: The columns of the item, of the user and of the guest, if any.
    event, weights: The column with the event's type, if any, and the weight of each type.
    click: A feed's click label. A record with this label is an impression, and the label's value is its weight.
    """

    user: str = ""
    guest: str | None = None
    event: str | None = None
    weights: tuple[tuple[str, float], ...] = ()
    click: LabelSpec | None = None

    has_events = True

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.column, self.user, *filter(None, [self.guest, self.event]))

    @property
    def optional_columns(self) -> tuple[str, ...]:
        return self.label_columns or (SOURCE,)

    @property
    def label_columns(self) -> tuple[str, ...]:
        return () if self.click is None else self.click.columns

    def required_slate_columns(self, columns: Sequence[str]) -> Sequence[str]:
        del columns  # an event belongs to no slate
        return ()

    def hashable_columns(self, columns: Sequence[str]) -> Sequence[str]:
        del columns
        return ()

    def update_key(self, item: str | None) -> None:
        del item  # a recommender reads a lone item ID as an event of weight 0, not as an update

    def classify(self, kinds: U8 | None, labels: F32, clicks: F32 | np.float32) -> U8:
        """Return each record's kind. Only a record with a click label is an impression.

        kinds: The kinds that impressions get, or None if they are all plain examples.
        labels, clicks: The results of extract() and clicks(). Any other record of weight 0 only lists its item.
        """
        event_kinds = np.where(labels == 0, np.uint8(Kind.LISTING), np.uint8(Kind.EVENT))
        impression_kinds = np.uint8(Kind.EXAMPLE) if kinds is None else kinds
        return np.where(np.isnan(clicks), event_kinds, impression_kinds)

    @property
    def example_columns(self) -> tuple[str, ...]:
        # The user column is left out, because a record with a user and no item may update the user's attributes.
        return (self.column, *self.label_columns)

    def extract(self, rows: InputRows) -> F32:
        """Return the weights as float32[n]. Rows without an item or with an unknown type are rejected."""
        lacks_item = _hash_ids(rows, self.column) == MISSING_IDENTITY
        rows.reject(lacks_item, _SUBJECT, self.column, MISSING)

        has_user = self.has_user(rows)
        clicks = self.clicks(rows)
        is_impression = ~np.isnan(clicks)
        is_user_event = has_user & ~is_impression
        # The other records are impressions, which weigh as much as their click, and records without a user.
        other_weights = np.where(is_impression, clicks, np.float32(0))
        if self.event is None:
            return np.where(is_user_event, np.float32(1), other_weights)

        type_names = pa.array([name for name, _ in self.weights], pa.string())
        type_ids = column_fids(np.uint64(0), type_names, rows.missing)
        is_type = _hash_ids(rows, self.event)[:, None] == type_ids  # [n, types]
        problem = "has a value that is not in model.weights"
        rows.reject(is_user_event & ~is_type.any(axis=1), _SUBJECT, self.event, problem)

        type_weights = np.array([weight for _, weight in self.weights], np.float32)
        has_weighted_clicks = is_type[clicks > 0][:, type_weights != 1].any()
        if has_weighted_clicks:
            rows.notes.add(
                "model.weights does not apply to impressions, whose clicks have the weight 1; to rank by other "
                "actions, list them in labels, and set serve.recommend.value"
            )
        weights: F32 = np.where(is_user_event, type_weights[is_type.argmax(axis=1)], other_weights)
        return weights

    def read_weights(self, weight: WeightSpec, rows: InputRows, labels: F32) -> F32:
        """Apply the job's weight column, and return each record's training weight.

        For an impression, the result is the column's value. For a user event, the result is 0, because `labels`
        holds the weights of events. This method multiplies those weights by the column, in place.
        """
        is_event = np.isnan(self.clicks(rows))

        # The view collects rejections apart from `rows`, so that an event may lack the weight, which then is 1.
        isolated = rows.isolated_view()
        weights = weight.extract(isolated)
        for row, rejection in isolated.rejections.items():
            if is_event[row] and rejection.is_missing:
                weights[row] = 1
            else:
                rows.rejections.setdefault(row, rejection)

        labels[is_event] *= weights[is_event]
        problem = f"gives an event a weight above {_LARGEST_WEIGHT}; scale the column down"
        rows.reject(labels > _LARGEST_WEIGHT, "weight", weight.column, problem)
        return np.where(is_event, np.float32(0), weights)

    def has_user(self, rows: InputRows) -> Bool:
        """Return a mask of the records that have a user or a guest."""
        has_user: Bool = _hash_ids(rows, self.user) != MISSING_IDENTITY
        if self.guest is not None:
            has_user |= _hash_ids(rows, self.guest) != MISSING_IDENTITY
        return has_user

    def clicks(self, rows: InputRows) -> F32:
        """Return the labels of a feed's impressions as float32[n], with NaN for all other records."""
        clicks = np.full(rows.size, np.nan, np.float32)
        if self.click is None:
            problem = (
                "marks an impression, which is no positive event; give this recommender a label"
            )
            rows.reject(_has_value(rows, SOURCE), _SUBJECT, SOURCE, problem)
            return clicks

        column = self.click.column
        has_label = _has_value(rows, column)
        if has_label.any():
            isolated = rows.isolated_view()
            labels = self.click.extract(isolated)
            for row, rejection in isolated.rejections.items():
                # Strings such as "NA" are valid IDs but missing numbers, so the label's parser decides.
                if rejection.is_missing:
                    has_label[row] = False
                elif has_label[row]:
                    fault = Reason(
                        f"{rejection.fault} (it is a feed's click)", ReasonCode.INVALID_CLICK
                    )
                    rows.rejections[row] = rejection._replace(fault=fault, advice="")
            clicks[has_label] = labels[has_label]

        if rows.has_typed_column(POSITION_COLUMN):
            # Without this check, the impressions of a misspelled label would all count as positive events.
            has_position = ~rows.numeric_column(POSITION_COLUMN, POSITION_COLUMN).missing_mask
            fault = Reason(
                f"is missing, but the record has a {POSITION_COLUMN}", ReasonCode.NO_LABEL
            )
            rows.reject(has_position & ~has_label, "label", column, fault)
        return clicks


def _has_value(rows: InputRows, column: str) -> Bool:
    if not rows.has_typed_column(column):
        return np.zeros(rows.size, np.bool_)
    has_value: Bool = _hash_ids(rows, column) != MISSING_IDENTITY
    return has_value


def _hash_ids(rows: InputRows, column: str) -> U64:
    return column_fids(np.uint64(0), rows.id_column(_SUBJECT, column), rows.missing)
