"""A partition of a model's embeddings by feature ID hash, for models too large for one machine."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.ps.store.formats.rows import BUCKETS, BucketRange, bucket_ranges
from trilith.serving.errors import ConfigError

if TYPE_CHECKING:
    from typing import Self

_WRITTEN = re.compile(r"(\d{1,6})/(\d{1,6})")


@dataclass(frozen=True, slots=True)
class Part:
    """Partition `number` (from 1) of a model that is split into `of` parts. Raises ConfigError if invalid."""

    number: int
    of: int

    def __post_init__(self) -> None:
        if not 1 <= self.number <= self.of <= BUCKETS:
            raise ConfigError(
                f"there is no part {self} of the model; use 1/{self.of} to {self.of}/{self.of}, and "
                f"split a model into at most {BUCKETS:,} parts"
            )

    def __str__(self) -> str:
        return f"{self.number}/{self.of}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a part written as "2/4". Raises ConfigError if it is invalid."""
        match = _WRITTEN.fullmatch(text.strip())
        if match is None:
            raise ConfigError(
                f"{text!r} is not a valid part; write K/N, such as 2/4 for the second of four"
            )
        return cls(int(match[1]), int(match[2]))

    @property
    def buckets(self) -> BucketRange:
        """The range of feature ID hash buckets whose embeddings this partition holds."""
        return bucket_ranges(self.of)[self.number - 1]


# The buckets of a replica that holds no rows itself.
NO_BUCKETS = BucketRange(0, 0)
