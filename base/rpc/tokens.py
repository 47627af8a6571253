"""Tokens: who may call a service, and how often; and what a client says to be let in.

A file has one token on each line, so that an old one stays good until all clients have the new one. A server reads it
again within seconds after it has changed, a client at its next call.
"""

from __future__ import annotations

import hashlib
import logging
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.base.rpc.metadata import credentials
from trilith.base.watched_files import WatchedFiles

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.clock import Clock

logger = logging.getLogger(__name__)

# Fewer characters can be guessed.
LEAST_CHARACTERS = 8
# Between two looks at files, and after one that failed.
_LOOK_S, _LOOK_AGAIN_S = 1.0, 10.0
# The calls of so many seconds may come at once.
_BURST_S = 1.0
# Of times that are added up.
_ROUNDING_S = 1e-6


@dataclass(frozen=True, slots=True)
class TokenSource:
    """Tokens that a service accepts: a text, or the lines of a file. calls_per_s: of each of them; None: any number."""

    text: str | None = field(default=None, repr=False)
    file: Path | None = None
    calls_per_s: float | None = None

    def __post_init__(self) -> None:
        if (self.text is None) == (self.file is None):
            raise SpecError("a token is a text or comes from a file; give one of them")
        if self.text is not None:
            check_token(self.text)


@dataclass(frozen=True, slots=True)
class Refusal:
    """why: for the caller. retry_after_s: when the same call would be let in; None: never."""

    why: str
    retry_after_s: float | None = None


@dataclass(slots=True)
class _Pace:
    """How often a token is said. due_s: when all of its calls so far would have been made one by one."""

    calls_per_s: float | None
    due_s: float = 0.0


class Tokens:
    """The tokens of a service. For any thread.

    They are looked up by their digest: how long that takes tells nothing of a token.
    """

    def __init__(self, sources: Sequence[TokenSource], clock: Clock) -> None:
        """sources: at least one. Raises SpecError for a file that cannot be read, or has no token."""
        self._clock = clock
        self._lock = threading.Lock()
        self._sources = tuple(sources)
        self._files = WatchedFiles([one.file for one in sources if one.file is not None])
        self._paces: dict[bytes, _Pace] = {}
        self._look_s = clock.monotonic_s() + _LOOK_S
        try:
            self._read()
        except OSError as error:
            raise SpecError(
                f"the token file {error.filename} cannot be read ({error.strerror})"
            ) from error

    def refusal(self, said: bytes) -> Refusal | None:
        """Why a call that says this is not let in; None: it is. said: empty: no token."""
        now_s = self._clock.monotonic_s()
        with self._lock:
            if now_s >= self._look_s:
                self._look(now_s)
            pace = self._paces.get(_digest(said))
            if pace is None:
                return Refusal(
                    "the token is wrong" if said else "a token is needed, and none was sent"
                )
            if pace.calls_per_s is None:
                return None
            each_s = 1.0 / pace.calls_per_s
            due_s = max(pace.due_s, now_s) + each_s
            early_s = due_s - now_s - max(_BURST_S, each_s)
            if early_s > _ROUNDING_S:
                return Refusal(
                    f"this token may make {pace.calls_per_s:g} calls a second; wait {early_s:.3f} s",
                    early_s,
                )
            pace.due_s = due_s
            return None

    def _look(self, now_s: float) -> None:
        self._look_s = now_s + _LOOK_S
        try:
            if self._files.have_changed():
                self._read()
        except (OSError, SpecError) as error:
            self._look_s = now_s + _LOOK_AGAIN_S
            logger.warning("the tokens stay as they were: %s", error)

    def _read(self) -> None:
        contents = iter(self._files.read())
        found: dict[bytes, _Pace] = {}
        for source in self._sources:
            texts = [source.text] if source.file is None else tokens_in(next(contents), source.file)
            for text in texts:
                digest = _digest((text or "").encode())
                before = self._paces.get(digest)
                found[digest] = _Pace(source.calls_per_s, before.due_s if before else 0.0)
        self._paces = found


class OwnToken:
    """The token that a client's calls carry. For any thread."""

    def __init__(self, token: str | Path | None) -> None:
        """token: itself, or a file whose first line it is. Raises SpecError for what cannot be one."""
        self._lock = threading.Lock()
        self._file = token if isinstance(token, Path) else None
        self._watched = WatchedFiles([] if self._file is None else [self._file])
        self._metadata: tuple[tuple[str, str], ...] = ()
        if isinstance(token, str):
            check_token(token, least=1)
            self._metadata = credentials(token)
        elif self._file is not None:
            try:
                self._read(self._file)
            except OSError as error:
                raise SpecError(
                    f"the token file {self._file} cannot be read ({error.strerror})"
                ) from error

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """What a call carries now; while its file is gone or being written: as before."""
        if self._file is not None:
            with self._lock:
                try:
                    if self._watched.have_changed():
                        self._read(self._file)
                except (OSError, SpecError) as error:
                    logger.debug("the token stays as it was: %s", error)
        return self._metadata

    def _read(self, file: Path) -> None:
        self._metadata = credentials(tokens_in(self._watched.read()[0], file)[0])


def tokens_in(content: bytes, file: Path) -> list[str]:
    """The lines of a token file. Raises SpecError, without any of them, where one cannot be a token or none is there."""
    found = [line.strip() for line in content.decode(errors="replace").splitlines()]
    found = [line for line in found if line]
    if not found:
        raise SpecError(f"the token file {file} is empty; write a token into it")
    try:
        for token in found:
            check_token(token)
    except SpecError as error:
        raise SpecError(f"the token file {file}: {error}") from error
    return found


def check_token(token: str, *, least: int = LEAST_CHARACTERS) -> None:
    """Raise SpecError, without the token, for what would not fit into a header or could be guessed."""
    if not (token.isascii() and token.isprintable() and " " not in token and len(token) >= least):
        raise SpecError(
            f"a token has {least} or more printable ASCII characters without spaces; openssl rand -hex 16 makes one"
        )


def _digest(token: bytes) -> bytes:
    return hashlib.sha256(token).digest()


def token_source(token: str | Path) -> TokenSource:
    """A token, itself or a file with it, as a service accepts it."""
    return TokenSource(file=token) if isinstance(token, Path) else TokenSource(token)


def first_of(sources: Sequence[TokenSource]) -> str | Path | None:
    """The token that a job's own processes say to its services: one of any number of calls, if there is one."""
    chosen = min(sources, key=lambda one: one.calls_per_s is not None, default=None)
    return None if chosen is None else chosen.file or chosen.text
