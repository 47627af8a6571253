"""Reasons that carry a code, so that people read the text and the program reads only the code."""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Self


class ReasonCode(StrEnum):
    """The kinds of reasons that the program tells apart. Stores contain the values, so keep the names."""

    OTHER = auto()

    # A record was rejected for its format.
    COLUMN_TYPE = auto()
    ENCODING = auto()
    FIELD_COUNT = auto()
    NOT_JSON = auto()
    QUOTING = auto()
    TOO_LONG = auto()

    # A record was rejected for a value.
    AMBIGUOUS_NUMBER = auto()
    COMPUTED_COLUMN = auto()
    FAILED_CHECK = auto()
    INVALID_VECTOR = auto()
    MISSING = auto()
    NO_DEFAULT = auto()
    NOT_A_NUMBER = auto()
    NOT_TEXT = auto()
    OUT_OF_RANGE = auto()
    SEVERAL_VALUES = auto()
    TRUNCATED_LIST = auto()

    # A record was rejected for its label.
    INVALID_CLICK = auto()
    INVALID_LABEL = auto()
    LABEL_TIME = auto()
    LARGE_LABEL = auto()
    NEGATIVE_LABEL = auto()
    NO_LABEL = auto()

    # A record was rejected for its event time.
    INVALID_TIME = auto()
    NO_TIME = auto()
    TIME_JUMP = auto()

    # A record was rejected in training, or could not be read again after a failure.
    GRADIENT = auto()
    LOST = auto()

    # A stream gives no records until a producer ends its transaction.
    OPEN_TRANSACTION = auto()

    # Publishing is held for an alarm of the job that trains the live model.
    LIVE_MODEL_ALARM = auto()


class Reason(str):
    """A reason's text with its code. It compares and prints as the text alone.

    Pickling keeps the code. A string that is built from the reason does not, and a file must store it separately.
    """

    __slots__ = ("code",)
    code: ReasonCode

    def __new__(cls, text: str, code: ReasonCode = ReasonCode.OTHER) -> Self:
        reason = super().__new__(cls, text)
        reason.code = code
        return reason


def reason_code(reason: str) -> ReasonCode:
    """Return the code of a reason. A plain string is a reason that the program treats like any other."""
    return reason.code if isinstance(reason, Reason) else ReasonCode.OTHER
