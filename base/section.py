"""Sections of a job file: frozen classes, each declared beside the part that goes by it.

A setting is written down once: its name and type here in Python, the key that a job file has for it, its meaning, an
example, and its bounds. job has pydantic check by them what a file holds; whoever makes a section in Python
answers for its values. pydantic is loaded only where a job file is read: most processes of a job are not.

pydantic reads the types of keys, so a module imports them for good, not for type checkers alone.
"""

import dataclasses
from collections.abc import Callable
from copy import copy
from functools import cache
from inspect import cleandoc
from typing import Annotated, Any, TypeVar, dataclass_transform

from trilith.base.errors import PortableError
from trilith.base.units import DURATION_PATTERN, SIZE_PATTERN, parse_duration, parse_size

_S = TypeVar("_S")

# Beyond these a number is a slip of the pen: microseconds and bytes are kept in 64 bits.
_LONGEST_S = 100 * 365 * 86_400.0
_LARGEST_BYTES = 1 << 60


def key(
    description: str,
    *examples: object,
    name: str | None = None,
    default: Any = dataclasses.MISSING,
    default_factory: Any = dataclasses.MISSING,
    repr: bool = True,  # noqa: A002  # as dataclasses.field() has it
    kw_only: bool = False,
    **more: Any,
) -> Any:
    """A setting of a section.

    description: what it means, as a sentence. examples: as a job file has them. name: of the key; None: that of the
    attribute, which has a unit where the key has none. kw_only: needed before a key without a default. more: bounds, as
    of pydantic.Field.
    """
    about = {"description": description, "examples": [*examples], **more}
    if name is not None:
        about["alias"] = name
    return dataclasses.field(
        default=default,
        default_factory=default_factory,
        repr=repr,
        kw_only=kw_only,
        metadata=about,
    )


def tag_key(value: str) -> Any:
    """The key that says in a job file which of several sections this is: it is required there."""
    return dataclasses.field(default=value, metadata={"title": "Format", "is_tag": True})


@dataclass_transform(frozen_default=True, field_specifiers=(key, dataclasses.field))
def section(cls: type[_S]) -> type[_S]:
    """A frozen dataclass of settings. Those that are no key() are not for job files.

    schema_name, an attribute of the class: what the JSON schema of job files calls it; else it is the class's name.
    What its __post_init__ refuses, by a PortableError, is told as a problem of the section in the file.
    """
    cls.__get_pydantic_core_schema__ = classmethod(_read_section)  # type: ignore[attr-defined]
    return dataclasses.dataclass(frozen=True, slots=True)(cls)


def _read_section(cls: type, source: object, handler: Any) -> Any:
    """See pydantic.GetCoreSchemaHandler."""
    from pydantic_core import PydanticCustomError, core_schema

    del source
    form = _file_form(cls)

    def read(found: object) -> object:
        try:
            return cls(**{one.name: getattr(found, one.name) for one in dataclasses.fields(form)})
        except PortableError as error:
            raise PydanticCustomError("whole_message", "{text}", {"text": str(error)}) from error

    schema = handler.generate_schema(form)
    return core_schema.no_info_after_validator_function(read, schema)


@cache
def _file_form(cls: Any) -> Any:
    """The class with its keys alone, in order, for pydantic."""
    keys = [copy(one) for one in dataclasses.fields(cls) if one.metadata]
    for one in keys:
        one.kw_only = True  # pydantic has the others first
        if "is_tag" in one.metadata:
            one.default = dataclasses.MISSING
    name = getattr(cls, "schema_name", cls.__name__)
    form = dataclasses.make_dataclass(
        name, [(one.name, one.type, one) for one in keys], init=False, repr=False, eq=False
    )
    form.__module__, form.__doc__ = cls.__module__, cls.__doc__
    # Some releases of pydantic leave out what a dataclass says of itself.
    told = {"description": cleandoc(cls.__doc__)}
    config = {"extra": "forbid", "allow_inf_nan": False, "json_schema_extra": told}
    form.__pydantic_config__ = config  # type: ignore[attr-defined]
    return form


def as_written(value: Any) -> Any:
    """A section as a job file has it, with all of its keys; anything else as it is."""
    if isinstance(value, dict):
        return {name: as_written(each) for name, each in value.items()}
    if not dataclasses.is_dataclass(value):
        return value
    return {
        one.metadata.get("alias", one.name): as_written(getattr(value, one.name))
        for one in dataclasses.fields(value)
        if one.metadata
    }


class _Checks:
    """What pydantic checks of a type, said once it asks."""

    def __init__(self, checks: Callable[[], tuple[object, ...]]) -> None:
        self._checks = checks

    def __get_pydantic_core_schema__(self, source: object, handler: Any) -> Any:
        return handler.generate_schema(Annotated[(source, *self._checks())])


class _NoKeys(dict[str, Any]):
    """May be a default, unlike a dict: it is nobody's to change."""

    __hash__ = object.__hash__  # type: ignore[assignment]


NO_KEYS = _NoKeys()


def duration_of(value: object) -> float:
    """Seconds of a text such as "30s" or "1h30m", or of a plain number.

    Raises ValueError (as pydantic's) for anything else, and for a negative number.
    """
    seconds = -1.0
    if isinstance(value, int | float) and not isinstance(value, bool):
        seconds = float(value)
    elif isinstance(value, str):
        try:
            seconds = parse_duration(value)
        except ValueError:
            seconds = -1.0
    if not seconds >= 0:
        raise _refusal(
            "duration", "it should be a duration such as 250ms, 30s, 5m, 6h, 7d, or seconds"
        )
    if seconds > _LONGEST_S:
        raise _refusal("duration", "it should be at most 100 years (36500d)")
    return seconds


def size_of(value: object) -> int:
    """Bytes of a text such as "20GiB", or of a whole number.

    Raises ValueError (as pydantic's) for anything else, and for a negative number.
    """
    if isinstance(value, int) and not isinstance(value, bool) and value >= 0:
        n_bytes = value
    else:
        try:
            n_bytes = parse_size(value if isinstance(value, str) else "")
        except OverflowError:
            n_bytes = _LARGEST_BYTES + 1
        except ValueError:
            raise _refusal(
                "size", "it should be a size such as 500MB, 20GiB, or a number of bytes"
            ) from None
    if n_bytes > _LARGEST_BYTES:
        raise _refusal("size", "it should be at most 1048576TiB")
    return n_bytes


class at_most:  # noqa: N801  # reads as a part of an annotation
    """The bound of a Duration or a Size, as a person writes it."""

    def __init__(self, limit: str) -> None:
        self._limit = limit
        self._bound = size_of(limit) if limit.endswith("B") else duration_of(limit)

    def __get_pydantic_core_schema__(self, source: object, handler: Any) -> Any:
        from pydantic_core import core_schema

        return core_schema.no_info_after_validator_function(self._check, handler(source))

    def _check(self, value: float) -> float:
        if value > self._bound:
            raise _refusal("bound", f"it should be at most {self._limit}")
        return value


class written_as:  # noqa: N801  # reads as a part of an annotation
    """The type that a job file has in place of this one, until job has put in what it stands for; nobody who runs
    by it sees that.
    """

    def __init__(self, form: Any) -> None:
        self._form = form

    def __get_pydantic_core_schema__(self, source: object, handler: Any) -> Any:
        return handler.generate_schema(self._form)


def _refusal(kind: str, message: str) -> ValueError:
    from pydantic_core import PydanticCustomError

    return PydanticCustomError(kind, message)


def _read(
    read: Callable[[object], object], pattern: str, most: float, *examples: object
) -> _Checks:
    """For a value that is a text, or a number up to most."""

    def checks() -> tuple[object, ...]:
        from pydantic import BeforeValidator, WithJsonSchema

        number = "integer" if isinstance(most, int) else "number"
        either = [
            {"type": "string", "pattern": pattern},
            {"type": number, "minimum": 0, "maximum": most},
        ]
        return BeforeValidator(read), WithJsonSchema({"anyOf": either, "examples": [*examples]})

    return _Checks(checks)


def bounded(**bounds: Any) -> _Checks:
    """Bounds of a type, as of pydantic.Field."""

    def checks() -> tuple[object, ...]:
        from pydantic import Field

        return (Field(**bounds),)

    return _Checks(checks)


# In bytes.
Size = Annotated[int, _read(size_of, SIZE_PATTERN, _LARGEST_BYTES, "500MB", "20GiB")]

# In seconds.
Duration = Annotated[
    float, _read(duration_of, DURATION_PATTERN, _LONGEST_S, "30s", "5m", "6h", "7d", 90)
]

# Of things that are numbered, one after the other, for as long as a job lives.
Count = Annotated[int, bounded(ge=1, le=1 << 62)]

# Records, seconds or clicks in a second of event time.
RatePerS = Annotated[float, bounded(ge=1e-6, le=1e9)]

Text = Annotated[str, bounded(min_length=1)]

# The name of a job, feature or table.
Name = Annotated[str, bounded(min_length=1, max_length=200)]

# Where a service listens: HOST:PORT.
Address = Annotated[str, bounded(pattern=r"^\S+:\d{1,5}$")]
