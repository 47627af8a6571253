"""Bearer token authentication and rate limits for servers, and token loading for clients.

A token file has one token per line, so that an old token can stay valid until all clients have the new one.
Servers reload a changed file within seconds, and clients at their next call.
"""

from __future__ import annotations

import hashlib
import logging
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.base.rpc.metadata import bearer_metadata
from trilith.base.watched_files import WatchedFiles

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.clock import Clock

logger = logging.getLogger(__name__)

# Shorter tokens are too easy to guess.
LEAST_CHARACTERS = 8
# The interval between checks of the token files, and the longer interval after a failed check.
_POLL_S = 1.0
_POLL_AGAIN_S = 10.0
# A token may spend this many seconds of its rate limit in one burst.
_BURST_S = 1.0
# The tolerance for rounding errors in summed times.
_ROUNDING_S = 1e-6


@dataclass(frozen=True, slots=True)
class TokenSource:
    """A token, or a file of tokens, that a service accepts, with an optional rate limit per token."""

    text: str | None = field(default=None, repr=False)
    file: Path | None = None
    calls_per_s: float | None = None
    feedback_only: bool = False

    def __post_init__(self) -> None:
        if (self.text is None) == (self.file is None):
            raise SpecError("give exactly one of a token string and a token file")
        if self.text is not None:
            check_token(self.text)


@dataclass(frozen=True, slots=True)
class TokenRejection:
    """The reason for rejecting a call, and the seconds until a retry can succeed (None for never)."""

    why: str
    retry_after_s: float | None = None


@dataclass(slots=True)
class _RateLimitState:
    """The state of a token's rate limiter. `due_s` is the time at which its allowance is fully replenished."""

    calls_per_s: float | None
    due_s: float = 0.0
    feedback_only: bool = False


class TokenChecker:
    """A thread-safe checker of a service's tokens and their rate limits.

    Tokens are looked up by their hash, so the lookup time reveals nothing about them.
    """

    def __init__(self, sources: Sequence[TokenSource], clock: Clock) -> None:
        """Load one or more token sources. Raises SpecError if a file is unreadable or empty."""
        self._clock = clock
        self._lock = threading.Lock()
        # If a token occurs twice, the last source wins, which is the one with less access.
        self._sources = sorted(sources, key=lambda source: source.feedback_only)
        self._files = WatchedFiles(
            [source.file for source in self._sources if source.file is not None]
        )

        # Every accepted token has an entry under its hash, even without a rate limit. A reload replaces the whole
        # dict, so is_feedback_only() can read it without the lock.
        self._rate_limits: dict[bytes, _RateLimitState] = {}
        self._next_poll_s = clock.monotonic_s() + _POLL_S
        try:
            self._load_tokens()
        except OSError as error:
            raise SpecError(
                f"cannot read the token file {error.filename} ({error.strerror})"
            ) from error

    def rejection_reason(self, token: bytes) -> TokenRejection | None:
        """Return the reason to reject a call with this token (b"" for none), or None to admit it."""
        now_s = self._clock.monotonic_s()
        with self._lock:
            if now_s >= self._next_poll_s:
                self._reload_if_changed(now_s)
            limit = self._rate_limits.get(_digest(token))
            if limit is None:
                return TokenRejection(
                    "the token is wrong" if token else "a token is required, but none was sent"
                )
            if limit.calls_per_s is None:
                return None

            # Each call moves `due_s` ahead by its cost. It may be ahead of the clock by one burst at most.
            cost_s = 1.0 / limit.calls_per_s
            due_s = max(limit.due_s, now_s) + cost_s
            early_s = due_s - now_s - max(_BURST_S, cost_s)
            if early_s > _ROUNDING_S:
                return TokenRejection(
                    f"this token is limited to {limit.calls_per_s:g} calls per second; wait "
                    f"{early_s:.3f} s",
                    early_s,
                )
            limit.due_s = due_s
            return None

    def is_feedback_only(self, token: bytes) -> bool:
        """Return whether an admitted token may only send feedback. A revoked token gets the least access."""
        most_restricted = self._sources[-1]
        return (self._rate_limits.get(_digest(token)) or most_restricted).feedback_only

    def _reload_if_changed(self, now_s: float) -> None:
        self._next_poll_s = now_s + _POLL_S
        try:
            if self._files.have_changed():
                self._load_tokens()
        except (OSError, SpecError) as error:
            self._next_poll_s = now_s + _POLL_AGAIN_S
            logger.warning(
                "cannot reload the token files, so the previous tokens stay in use: %s", error
            )

    def _load_tokens(self) -> None:
        """Read all tokens again. A token that stays keeps the allowance that it has used."""
        contents = iter(self._files.read())  # those of the sources that have a file, in order
        limits: dict[bytes, _RateLimitState] = {}
        for source in self._sources:
            texts = (
                [source.text] if source.file is None else read_tokens(next(contents), source.file)
            )
            for text in texts:
                digest = _digest((text or "").encode())
                before = self._rate_limits.get(digest)
                due_s = before.due_s if before else 0.0
                limits[digest] = _RateLimitState(source.calls_per_s, due_s, source.feedback_only)
        self._rate_limits = limits


class ClientToken:
    """The token that a client sends, reloaded when its file changes. Thread-safe."""

    def __init__(self, token: str | Path | None) -> None:
        """Use a token string, or the first line of a token file. Raises SpecError if it is invalid."""
        self._lock = threading.Lock()
        self._file = token if isinstance(token, Path) else None
        self._watched = WatchedFiles([] if self._file is None else [self._file])
        self._metadata: tuple[tuple[str, str], ...] = ()
        if isinstance(token, str):
            check_token(token, least=1)
            self._metadata = bearer_metadata(token)
        elif self._file is not None:
            try:
                self._load_token(self._file)
            except OSError as error:
                raise SpecError(
                    f"cannot read the token file {self._file} ({error.strerror})"
                ) from error

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """The gRPC metadata with the current token, or the previous token while its file is unreadable."""
        if self._file is not None:
            with self._lock:
                try:
                    if self._watched.have_changed():
                        self._load_token(self._file)
                except (OSError, SpecError) as error:
                    logger.debug(
                        "cannot reload the token file, so the previous token stays in use: %s",
                        error,
                    )
        return self._metadata

    def _load_token(self, file: Path) -> None:
        [content] = self._watched.read()
        self._metadata = bearer_metadata(read_tokens(content, file)[0])


def read_tokens(content: bytes, file: Path) -> list[str]:
    """Parse a token file. Raises SpecError, which reveals no token, if it is empty or invalid."""
    tokens = [line.strip() for line in content.decode(errors="replace").splitlines()]
    tokens = [line for line in tokens if line]
    if not tokens:
        raise SpecError(f"the token file {file} is empty; write a token into it")
    try:
        for token in tokens:
            check_token(token)
    except SpecError as error:
        raise SpecError(f"the token file {file} is invalid: {error}") from error
    return tokens


def check_token(token: str, *, least: int = LEAST_CHARACTERS) -> None:
    """Raise SpecError, which does not reveal the token, if it is too short or unfit for a header."""
    if not (token.isascii() and token.isprintable() and " " not in token and len(token) >= least):
        raise SpecError(
            f"a token must have {least} or more printable ASCII characters without spaces; generate one "
            "with openssl rand -hex 16"
        )


def _digest(token: bytes) -> bytes:
    return hashlib.sha256(token).digest()


def token_source(token: str | Path) -> TokenSource:
    """Wrap a token string or a token file's path in a TokenSource."""
    return TokenSource(file=token) if isinstance(token, Path) else TokenSource(token)


def pick_internal_token(sources: Sequence[TokenSource]) -> str | Path | None:
    """Return the token with which a job calls its own services, preferring one without limits."""
    chosen = min(
        sources, key=lambda source: (source.feedback_only, bool(source.calls_per_s)), default=None
    )
    return None if chosen is None else chosen.file or chosen.text
