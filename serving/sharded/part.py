"""A part of a model: the rows of some of its buckets, for models that are larger than one machine."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.ps.store.rows import BUCKETS, BucketRange, bucket_ranges
from trilith.serving.errors import ConfigError

if TYPE_CHECKING:
    from typing import Self

_WRITTEN = re.compile(r"(\d{1,6})/(\d{1,6})")


@dataclass(frozen=True, slots=True)
class Part:
    """Part `number` of `of`, from 1 on: a range of buckets, as a shard has one. Raises ConfigError."""

    number: int
    of: int

    def __post_init__(self) -> None:
        if not 1 <= self.number <= self.of <= BUCKETS:
            raise ConfigError(
                f"there is no part {self}; of {self.of} parts they are 1/{self.of} to {self.of}/{self.of}, and there "
                f"are at most {BUCKETS:,}"
            )

    def __str__(self) -> str:
        return f"{self.number}/{self.of}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """The part that is written so: 2/4. Raises ConfigError."""
        found = _WRITTEN.fullmatch(text.strip())
        if found is None:
            raise ConfigError(f"{text!r} is no part; the second of four is 2/4")
        return cls(int(found[1]), int(found[2]))

    @property
    def buckets(self) -> BucketRange:
        """Whose rows it has."""
        return bucket_ranges(self.of)[self.number - 1]


# Of a replica whose rows are all held by others.
NO_BUCKETS = BucketRange(0, 0)
