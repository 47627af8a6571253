"""The options and the result of drafting a job, and the steps that all kinds of job share."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import cached_property
from shlex import quote
from typing import TYPE_CHECKING, Any

from trilith.job.data_notes.note import Note, NoteKind
from trilith.model.columns.missing import USUAL
from trilith.tools.init.columns import find_column
from trilith.tools.init.errors import InitError
from trilith.tools.init.event_time import (
    DAY_US,
    choose_event_time,
    describe_ambiguity,
    needs_sorting,
    parse_times,
    time_problem,
)
from trilith.tools.init.exclusions import ExcludedColumn, Exclusion
from trilith.tools.init.features import KINDS
from trilith.tools.init.text_format import FormatOptions

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.tools.init.event_time import TimeColumn
    from trilith.tools.init.features import Feature
    from trilith.tools.init.label import Label
    from trilith.tools.init.sample import Sample

RECOMMENDER = "recommender"
# A note reports a problem if it affects more than this share of the records.
NOTABLE_SHARE = 0.01
# A log that is longer than this gets metric windows of days, and a longer window if it would have too many.
_SHORT_LOG_US = 14 * DAY_US
_MOST_WINDOWS = 200


@dataclass(frozen=True, slots=True)
class Options:
    """The user's choices, named as the options of `trilith init`. None means that the choice is inferred.

    time: The event time column, or "none".
    kinds: Feature kinds by column. These columns are kept, like those in `keep`.
    weight: The column of example weights. weights: A recommender's weights by type of event.
    online: Whether the job will serve, and so may start from a list of items.
    catalog: The list of items that goes with a log. available: The stock column, or "none".
    export, parent: A catalog's export format, and its column that links a variant to its product.
    hidden, sold_out: The rules that withdraw a catalog's items, each as COLUMN=VALUE.
    """

    source: FormatOptions = field(default_factory=FormatOptions)
    label: str | None = None
    positive_if: str | None = None
    loss: str | None = None
    time: str | None = None
    time_format: str | None = None
    keep: Sequence[str] = ()
    drop: Sequence[str] = ()
    kinds: Mapping[str, str] = field(default_factory=dict)
    model: str | None = None
    item: str | None = None
    user: str | None = None
    guest: str | None = None
    event: str | None = None
    weights: Mapping[str, float] = field(default_factory=dict)
    repeats: bool | None = None
    online: bool = False
    weight: str | None = None
    catalog: str | None = None
    available: str | None = None
    export: str | None = None
    parent: str | None = None
    hidden: Sequence[str] = ()
    sold_out: Sequence[str] = ()

    @property
    def source_with_names(self) -> FormatOptions:
        """The options of the source, with the columns that the other options name."""
        named = [*self.keep, *self.drop, *self.kinds, *filter(None, (self.label, self.event))]
        return replace(self.source, named=named)

    @property
    def has_catalog_rules(self) -> bool:
        return any((self.export not in (None, "none"), self.parent, self.hidden, self.sold_out))

    @property
    def wants_recommender(self) -> bool:
        given = self.user, self.guest, self.event, self.repeats, self.catalog, self.available
        is_implied = self.model == RECOMMENDER or bool(self.weights) or self.has_catalog_rules
        return is_implied or any(option is not None for option in given)

    @property
    def may_be_feed(self) -> bool:
        return self.online and not self.wants_label

    @property
    def wants_label(self) -> bool:
        given = self.label, self.positive_if, self.loss
        return self.model not in (None, RECOMMENDER) or any(option is not None for option in given)


@dataclass(frozen=True, slots=True)
class Draft:
    """An inferred job, without its name and paths.

    sections: Top-level sections of the job file. reasons: The reason for each section, by its key.
    label: None for a recommender.
    oldest_us, newest_us: The earliest and latest sampled event times, or None if the events have no dates.
    item: The column that identifies a candidate, if known.
    is_catalog: Whether the data is a list of items, not of events.
    data: The path of the data, if it is not the given one.
    """

    sample: Sample
    sections: dict[str, Any]
    reasons: dict[str, str]
    features: Sequence[Feature]
    left_out: Sequence[ExcludedColumn]
    label: Label | None
    newest_us: int | None
    item: str | None
    notes: Sequence[Note]
    oldest_us: int | None = None
    is_catalog: bool = False
    data: str | None = None


class Drafter:
    """Collects a job's sections, with their reasons and notes. A subclass adds the features and the model.

    `_train` is the section `train`, and `_times` has every column that parses as times.
    """

    def __init__(self, sample: Sample, options: Options) -> None:
        self._sample = sample
        self._columns = sample.columns
        self._options = options
        self._sections: dict[str, Any] = {"source": dict(sample.source)}
        self._reasons: dict[str, str] = {}
        if sample.encoding is not None:
            self._reasons["encoding"] = f"{sample.encoding}; to correct this, give --encoding"
        self._train: dict[str, Any] = {}
        self._notes = [Note(NoteKind.FILE_FORMAT, text) for text in sample.notes]
        self._excluded: list[ExcludedColumn] = []
        if sample.has_unnamed_index:
            self._excluded.append(
                ExcludedColumn("the first column", Exclusion.UNREADABLE, "it has no name")
            )
        self._times = {
            name: times for name, column in sample.columns.items() if (times := parse_times(column))
        }

    def _build_draft(
        self,
        time: TimeColumn | None,
        features: Sequence[Feature],
        label: Label | None,
        item: str | None,
    ) -> Draft:
        dates = time.valid_times_us if time is not None and time.has_calendar_dates else None
        sections = self._sections | ({"train": self._train} if self._train else {})
        return Draft(
            self._sample,
            sections,
            self._reasons,
            features,
            self._excluded,
            label,
            newest_us=None if dates is None else int(dates.max()),
            item=item,
            notes=self._notes,
            oldest_us=None if dates is None else int(dates.min()),
        )

    def _select_event_time(self) -> TimeColumn | None:
        """Choose the event time, and add the settings that follow from it. Raises InitError."""
        # A closed loop needs even a constant date, which separates its history from the live events.
        is_complete = self._sample.is_complete and not self._options.online
        problems = {
            name: time_problem(column, self._times.get(name), is_complete=is_complete)
            for name, column in self._columns.items()
        }
        usable = [times for name, times in self._times.items() if not problems[name]]
        time = self._apply_time_options(choose_event_time(usable))
        if time is not None:
            self._add_event_time(time)
            return time

        self._reasons["event_time"] = "none; sorted or grouped records are shuffled"
        if self._options.time is None:
            for name, problem in problems.items():
                if problem and len(self._columns[name].values) > 1:
                    text = f"{name} is not the event time, because {problem}; fix that, or give --time {quote(name)}"
                    self._notes.append(Note(NoteKind.GUESS, text, name))
        return None

    def _apply_time_options(self, guess: TimeColumn | None) -> TimeColumn | None:
        """Return the event time that --time and --time-format select, or else the guess."""
        name = self._options.time
        time_format = self._options.time_format
        if name is None and time_format is None:
            return guess
        if name == "none" and name not in self._columns:  # a column may be called none
            return None
        if not name and guess is not None:
            name = guess.column.name
        if name is None:
            raise InitError("--time-format needs a time column; give --time")

        column = find_column(self._columns, name, "--time")
        time = parse_times(column, is_certain=True, given=time_format)
        if time is None:
            raise InitError(
                f"cannot read {column.name} as times, such as {next(iter(column.values), 'none')}; "
                "give --time-format with a unit or a pattern such as '%d/%m/%Y %H:%M'"
            )
        return time

    def _add_event_time(self, time: TimeColumn) -> None:
        if time.rival is not None:
            raise InitError(f"{time.column.name}: {describe_ambiguity(time.format, time.rival)}")
        self._sections["event_time"] = time.section

        if time.has_calendar_dates:
            dates = time.valid_times_us.astype("M8[us]").astype("M8[D]")
            reason = f"from {dates.min()} to {dates.max()}"
        else:
            reason = "not dates, so read as time since the start"
        if needs_sorting(time, self._sample.file_of, is_complete=self._sample.is_complete):
            self._sections["source"]["order_by"] = time.column.name
            reason += "; unsorted, so order_by sorts it in memory"
        self._reasons["event_time"] = reason

        if time.span_us > _SHORT_LOG_US:
            # Take a day, a week or a month, whichever is the first to give few enough windows.
            fitting = [days for days in (1, 7) if time.span_us < _MOST_WINDOWS * days * DAY_US]
            self._train["metrics"] = {"window": f"{min(fitting, default=30)}d"}
        invalid_share = 1 - len(time.valid_times_us) / len(time.us)
        self._set_max_unusable(invalid_share, "event time")

    def _set_missing(self, markers: set[str]) -> None:
        """List the markers of missing values, along with the default ones, which the list replaces."""
        if not markers:
            return
        # By default, "NA" is missing among numbers only, so USUAL does not list it.
        if any(
            column.numbers is not None and "NA" in column.values
            for column in self._columns.values()
        ):
            markers = markers | {"NA"}
        self._sections["missing"] = [*sorted(markers), *USUAL]
        self._reasons["missing"] = f"features ignore {', '.join(sorted(markers))}"

    def _set_max_unusable(self, share: float, what: str) -> None:
        """Let training skip invalid records if a notable share of them lacks `what`."""
        if share > NOTABLE_SHARE:
            self._notes.append(
                Note(
                    NoteKind.SKIPPED_RECORDS,
                    f"{share:.0%} of records have no valid {what}, and will be skipped",
                )
            )
            self._train["max_unusable"] = None

    def _find_column(self, name: str, option: str) -> str:
        return find_column(self._columns, name, option).name

    @cached_property
    def _kept(self) -> set[str]:
        """The columns that must become features, because --keep or --kind names them."""
        return {self._find_column(name, "--keep") for name in self._options.keep}.union(self._kinds)

    @cached_property
    def _dropped(self) -> set[str]:
        return {self._find_column(name, "--drop") for name in self._options.drop}

    @cached_property
    def _kinds(self) -> dict[str, str]:
        kinds = {
            self._find_column(name, "--kind"): kind for name, kind in self._options.kinds.items()
        }
        if unknown := set(kinds.values()) - set(KINDS):
            raise InitError(f"--kind: unknown kind {min(unknown)}; use one of {', '.join(KINDS)}")
        return kinds
