"""Declare sections of the job file as frozen dataclasses, next to the code that uses them.

Each setting is declared once, with its name, type, job-file key, description, examples and bounds. The
`trilith.job` package validates job files against these declarations with pydantic. Sections built in Python
are not validated. Only processes that read a job file load pydantic.

Import the types of keys at run time, not under TYPE_CHECKING, because pydantic inspects them.
"""

import dataclasses
from contextlib import suppress
from copy import copy
from functools import cache
from typing import TYPE_CHECKING, Annotated, Any, Literal, dataclass_transform

from trilith.base.errors import TrilithError
from trilith.base.units import DURATION_PATTERN, SIZE_PATTERN, parse_duration, parse_size

if TYPE_CHECKING:
    from collections.abc import Callable

# A key's scope decides whether the key is part of the model's definition, which is the subset of the job file that
# checkpoints store (job.recipe.definition).
#   model: The key defines the model. It is stored, so it must hold no secret.
#   run: The key says where or how a job runs. It is not stored, and Model.save() keeps the user's value.
#   both: The key says how a job runs, but is also stored, so that it applies to runs of the loaded model.
Scope = Literal["model", "run", "both"]

# The limits of a Duration and a Size. They catch mistakes, and keep counts of microseconds and bytes within 64 bits.
_LONGEST_S = 100 * 365 * 86_400.0
_LARGEST_BYTES = 1 << 60


def key(
    description: str,
    *examples: object,
    name: str | None = None,
    scope: Scope | None = None,
    default: Any = dataclasses.MISSING,
    default_factory: Any = dataclasses.MISSING,
    repr: bool = True,  # noqa: A002  # as dataclasses.field() has it
    kw_only: bool = False,
    **more: Any,
) -> Any:
    """Declare a dataclass field as a job-file key.

    description: One sentence for the reference documentation.
    examples: Example values, as written in a job file.
    name: The key, if it differs from the attribute name.
    scope: Required for a top-level key. A key of a top-level section may override the section's scope.
    more: Bounds and other arguments for pydantic.Field.
    """
    metadata = {"description": description, "examples": [*examples], "scope": scope, **more}
    if name is not None:
        metadata["alias"] = name
    return dataclasses.field(
        default=default,
        default_factory=default_factory,
        repr=repr,
        kw_only=kw_only,
        metadata=metadata,
    )


def tag_key(value: str) -> Any:
    """Declare the key that selects one of several kinds of section.

    A job file must state it. A section that is built in Python gets `value` by default.
    """
    return dataclasses.field(default=value, metadata={"title": "Format", "is_tag": True})


@dataclass_transform(frozen_default=True, field_specifiers=(key, dataclasses.field))
def section[T](cls: type[T]) -> type[T]:
    """Turn a class into a frozen dataclass whose key() fields can be read from a job file.

    The optional class attribute `schema_name` overrides the section's name in the JSON schema. A
    TrilithError raised by __post_init__ is reported as a problem with that section of the file.
    """
    cls.__get_pydantic_core_schema__ = classmethod(_build_section_schema)  # type: ignore[attr-defined]
    return dataclasses.dataclass(frozen=True, slots=True)(cls)


def _build_section_schema(cls: type, source: object, handler: Any) -> Any:
    """Build the pydantic schema that validates a section's keys and then constructs the section."""
    from pydantic_core import PydanticCustomError, core_schema

    del source
    keys_class = _build_keys_dataclass(cls)

    def construct_section(validated: object) -> object:
        try:
            return cls(
                **{
                    field.name: getattr(validated, field.name)
                    for field in dataclasses.fields(keys_class)
                }
            )
        except TrilithError as error:
            raise PydanticCustomError("whole_message", "{text}", {"text": str(error)}) from error

    schema = handler.generate_schema(keys_class)
    return core_schema.no_info_after_validator_function(construct_section, schema)


@cache
def _build_keys_dataclass(cls: Any) -> Any:
    """Build a dataclass with only the section's job-file keys, in order, for pydantic."""
    keys = [copy(field) for field in declared_keys(cls).values()]
    for field in keys:
        field.kw_only = True  # otherwise pydantic lists positional fields first
        if "is_tag" in field.metadata:
            field.default = dataclasses.MISSING

    name = getattr(cls, "schema_name", cls.__name__)
    keys_class = dataclasses.make_dataclass(
        name, [(field.name, field.type, field) for field in keys], init=False, repr=False, eq=False
    )
    keys_class.__module__ = cls.__module__
    keys_class.__doc__ = cls.__doc__

    config = {"extra": "forbid", "allow_inf_nan": False}
    keys_class.__pydantic_config__ = config  # type: ignore[attr-defined]
    return keys_class


def declared_keys(cls: Any) -> dict[str, dataclasses.Field[Any]]:
    """Return the key() declarations of a section's class, by their names in the job file."""
    # A class that is no dataclass may list its keys in `key_fields`. Only a declared key has metadata.
    members = getattr(cls, "__dataclass_fields__", None) or getattr(cls, "key_fields", {})
    return {
        field.metadata.get("alias", name): field
        for name, field in members.items()
        if field.metadata
    }


def extend_section[T](keys: Any, subclass: type[T]) -> T:
    """Copy a section's values into an instance of `subclass`. The fields that the subclass adds get their defaults."""
    return subclass(**{field.name: getattr(keys, field.name) for field in dataclasses.fields(keys)})


def section_to_dict(value: Any) -> Any:
    """Convert a section to a dict with all its job-file keys. Other values are returned unchanged."""
    if isinstance(value, dict):
        return {name: section_to_dict(item) for name, item in value.items()}
    if not dataclasses.is_dataclass(value):
        return value
    return {
        name: section_to_dict(getattr(value, field.name))
        for name, field in declared_keys(value).items()
    }


class _LazyConstraints:
    """Pydantic constraints on a type that are built lazily, so that pydantic is not imported early."""

    def __init__(self, checks: Callable[[], tuple[object, ...]]) -> None:
        self._checks = checks

    def __get_pydantic_core_schema__(self, source: object, handler: Any) -> Any:
        return handler.generate_schema(Annotated[(source, *self._checks())])


class _HashableEmptyDict(dict[str, Any]):
    """An empty dict that is hashable, so that dataclasses accept it as a default. Do not modify it."""

    __hash__ = object.__hash__  # type: ignore[assignment]


NO_KEYS = _HashableEmptyDict()


def to_seconds(value: object) -> float:
    """Convert a number or a string such as "30s" or "1h30m" to seconds.

    Raises a pydantic ValueError for a negative number or any other value.
    """
    seconds = None
    if isinstance(value, int | float) and not isinstance(value, bool):
        seconds = float(value)
    elif isinstance(value, str):
        with suppress(ValueError):
            seconds = parse_duration(value)

    if seconds is None or not seconds >= 0:  # this also rejects NaN
        raise _validation_error(
            "duration", "it should be a duration such as 250ms, 30s, 5m, 6h, 7d, or seconds"
        )
    if seconds > _LONGEST_S:
        raise _validation_error("duration", "it should be at most 100 years (36500d)")
    return seconds


def to_bytes(value: object) -> int:
    """Convert an integer or a string such as "20GiB" to bytes.

    Raises a pydantic ValueError for a negative number or any other value.
    """
    if isinstance(value, int) and not isinstance(value, bool) and value >= 0:
        n_bytes = value
    else:
        try:
            # Any value other than a string fails to parse, as the empty string does.
            n_bytes = parse_size(value if isinstance(value, str) else "")
        except OverflowError:
            n_bytes = _LARGEST_BYTES + 1
        except ValueError:
            raise _validation_error(
                "size", "it should be a size such as 500MB, 20GiB, or a number of bytes"
            ) from None
    if n_bytes > _LARGEST_BYTES:
        raise _validation_error("size", "it should be at most 1048576TiB")
    return n_bytes


class at_most:  # noqa: N801  # reads as a part of an annotation
    """An annotation that bounds a Duration or Size, such as at_most("1h"). `least` sets the minimum."""

    def __init__(self, limit: str, *, least: str = "0s") -> None:
        self._max_text = limit
        self._min_text = least

    def __get_pydantic_core_schema__(self, source: object, handler: Any) -> Any:
        from pydantic_core import core_schema

        return core_schema.no_info_after_validator_function(self._check_bounds, handler(source))

    def _check_bounds(self, value: float) -> float:
        # The bounds are parsed here and not on import, because parsing a size loads pydantic. Every size ends in "B",
        # and no duration does. The default minimum is 0 for both.
        most, least = (
            to_bytes(text) if text.endswith("B") else to_seconds(text)
            for text in (self._max_text, self._min_text)
        )
        if value > most:
            raise _validation_error("bound", f"it should be at most {self._max_text}")
        if value < least:
            raise _validation_error("bound", f"it should be at least {self._min_text}")
        return value


class written_as:  # noqa: N801  # reads as a part of an annotation
    """An annotation for a key whose type in the job file differs from its type at run time.

    The `trilith.job` package converts the value while it loads the file.
    """

    def __init__(self, form: Any) -> None:
        self._form = form

    def __get_pydantic_core_schema__(self, source: object, handler: Any) -> Any:
        return handler.generate_schema(self._form)


def _validation_error(kind: str, message: str) -> ValueError:
    from pydantic_core import PydanticCustomError

    return PydanticCustomError(kind, message)


def _text_validator(
    read: Callable[[object], object], pattern: str, most: float, *examples: object
) -> _LazyConstraints:
    """Build the validator and JSON schema for a value that is a string or a number up to `most`."""

    def build_constraints() -> tuple[object, ...]:
        from pydantic import BeforeValidator, WithJsonSchema

        number = "integer" if isinstance(most, int) else "number"
        either = [
            {"type": "string", "pattern": pattern},
            {"type": number, "minimum": 0, "maximum": most},
        ]
        return BeforeValidator(read), WithJsonSchema({"anyOf": either, "examples": [*examples]})

    return _LazyConstraints(build_constraints)


def bounded(**bounds: Any) -> _LazyConstraints:
    """Return an annotation that applies pydantic.Field bounds to a type."""

    def build_constraints() -> tuple[object, ...]:
        from pydantic import Field

        return (Field(**bounds),)

    return _LazyConstraints(build_constraints)


# In bytes.
Size = Annotated[int, _text_validator(to_bytes, SIZE_PATTERN, _LARGEST_BYTES, "500MB", "20GiB")]

# In seconds.
Duration = Annotated[
    float, _text_validator(to_seconds, DURATION_PATTERN, _LONGEST_S, "30s", "5m", "6h", "7d", 90)
]

# A positive count, such as a number of records, that is small enough for 64-bit offsets.
Count = Annotated[int, bounded(ge=1, le=1 << 62)]

# A positive rate per second, such as of records or calls.
RatePerS = Annotated[float, bounded(ge=1e-6, le=1e9)]

Text = Annotated[str, bounded(min_length=1)]

# The name of a job, feature or table.
Name = Annotated[str, bounded(min_length=1, max_length=200)]

# A listening address, as HOST:PORT.
Address = Annotated[str, bounded(pattern=r"^\S+:\d{1,5}$")]
