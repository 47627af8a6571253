"""Bearer token authentication and rate limits for servers, and token loading for clients.

A token file has one token per line, so that an old token can stay valid until all clients have the new one.
Servers reload a changed file within a second, and clients at their next call. A file that is missing, empty or
invalid grants nothing, and does not affect the other files.
"""

from __future__ import annotations

import hashlib
import logging
import stat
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
# The interval between checks of the token files. An unknown token causes an earlier check, because its file may
# have just been written.
_POLL_S = 1.0
_EARLY_POLL_S = 0.02
# A token may spend this many seconds of its rate limit in one burst.
_BURST_S = 1.0
# The tolerance for rounding errors in summed times.
_ROUNDING_S = 1e-6

_GRANTS_NOTHING = "a token file grants no access until it is corrected: %s"

# A client's token, the path of its file, or several of these, of which the first usable one is sent.
Token = str | Path | tuple[str | Path, ...]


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


class _TokenFile:
    """The current tokens of a file. Not thread-safe.

    tokens: The tokens in the file, or none while it is unusable.
    fault: Why the file is unusable, or None.
    """

    def __init__(self, path: Path, *, grants_access: bool) -> None:
        self._path = path
        self._grants_access = grants_access
        self._watched = WatchedFiles([path])
        self.tokens: list[str] = []
        self.fault: str | None = None
        self.refresh()

    def refresh(self) -> bool:
        """Read the file again if it has changed. Return whether its tokens or its fault have changed."""
        before = self.tokens, self.fault
        try:
            if self.fault is not None or self._watched.have_changed():
                self.tokens = self._read()
                self.fault = None
        except OSError as error:
            self.tokens = []
            self.fault = f"cannot read the token file {self._path} ({error.strerror})"
        except SpecError as error:
            self.tokens = []
            self.fault = str(error)
        return (self.tokens, self.fault) != before

    def _read(self) -> list[str]:
        [content] = self._watched.read()
        tokens = read_tokens(content, self._path)
        if self._grants_access and self._path.stat().st_mode & stat.S_IWOTH:
            raise SpecError(
                f"every account may add a token to the token file {self._path}; run chmod o-w on it"
            )
        return tokens


class TokenChecker:
    """A thread-safe checker of a service's tokens and their rate limits.

    Tokens are looked up by their hash, so the lookup time reveals nothing about them.
    """

    def __init__(
        self, sources: Sequence[TokenSource], clock: Clock, *, needs_token: bool = True
    ) -> None:
        """Load one or more token sources.

        An unusable file only causes a warning, so that a process can restart after a client's file was deleted.

        needs_token: Whether to raise SpecError if no source is usable, so that nobody could call the service.
        """
        self._clock = clock
        self._lock = threading.Lock()
        # If a token occurs twice, the last source wins, which is the one with less access.
        self._sources = sorted(sources, key=lambda source: source.feedback_only)
        self._files = {
            source.file: _TokenFile(source.file, grants_access=True)
            for source in sources
            if source.file is not None
        }
        self._polled_s = clock.monotonic_s()

        # Every accepted token has an entry under its hash, even without a rate limit. A reload replaces the whole
        # dict, so is_feedback_only() can read it without the lock.
        self._rate_limits: dict[bytes, _RateLimitState] = {}
        self._collect_tokens()

        faults = [file.fault for file in self._files.values() if file.fault is not None]
        if needs_token and faults and not self._rate_limits:
            raise SpecError(faults[0])
        for fault in faults:
            logger.warning(_GRANTS_NOTHING, fault)

    def is_accepted(self, token: bytes) -> bool:
        """Return whether a token is valid, without counting a call toward its rate limit."""
        with self._lock:
            return self._look_up(token, self._clock.monotonic_s()) is not None

    def rejection_reason(self, token: bytes) -> TokenRejection | None:
        """Return the reason to reject a call with this token (b"" for none), or None to admit it."""
        now_s = self._clock.monotonic_s()
        with self._lock:
            limit = self._look_up(token, now_s)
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

    def _look_up(self, token: bytes, now_s: float) -> _RateLimitState | None:
        """Return the state of a valid token, or None. The files are checked first, if that is due."""
        digest = _digest(token)
        interval_s = _POLL_S if digest in self._rate_limits else _EARLY_POLL_S
        if now_s >= self._polled_s + interval_s:
            self._polled_s = now_s
            self._reload_changed_files()
        return self._rate_limits.get(digest)

    def _reload_changed_files(self) -> None:
        changed = [file for file in self._files.values() if file.refresh()]
        for file in changed:
            if file.fault is not None:
                logger.warning(_GRANTS_NOTHING, file.fault)
        if changed:
            self._collect_tokens()

    def _collect_tokens(self) -> None:
        """Accept the current tokens of all sources. A token that stays keeps the allowance that it has used."""
        limits: dict[bytes, _RateLimitState] = {}
        for source in self._sources:
            texts = [source.text or ""] if source.file is None else self._files[source.file].tokens
            for text in texts:
                digest = _digest(text.encode())
                before = self._rate_limits.get(digest)
                due_s = before.due_s if before else 0.0
                limits[digest] = _RateLimitState(source.calls_per_s, due_s, source.feedback_only)
        self._rate_limits = limits


class ClientToken:
    """The token that a client sends, reloaded when its file changes. Thread-safe."""

    def __init__(self, token: Token | None) -> None:
        """Use a token string, or the first line of a token file. Raises SpecError if no token is usable."""
        self._lock = threading.Lock()
        self._metadata: tuple[tuple[str, str], ...] = ()
        self._choices: list[str | _TokenFile] = []
        for choice in token if isinstance(token, tuple) else [token]:
            if isinstance(choice, Path):
                self._choices.append(_TokenFile(choice, grants_access=False))
            elif choice is not None:
                check_token(choice, least=1)
                self._choices.append(choice)

        self._files = [choice for choice in self._choices if isinstance(choice, _TokenFile)]
        self._choose()
        if self._files and not self._metadata:
            raise SpecError(self._files[0].fault)

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """The gRPC metadata with the current token, or the previous token while no file is usable."""
        if self._files:
            with self._lock:
                changed = [file for file in self._files if file.refresh()]
                if changed:
                    self._choose()
        return self._metadata

    def _choose(self) -> None:
        for choice in self._choices:
            tokens = [choice] if isinstance(choice, str) else choice.tokens
            if tokens:
                self._metadata = bearer_metadata(tokens[0])
                return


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


def pick_internal_token(sources: Sequence[TokenSource]) -> Token | None:
    """Return the tokens with which a job calls its own services, those without a rate limit first.

    The job uses the first usable one, so it keeps working if a client's file is deleted.
    """
    with_full_access = [source for source in sources if not source.feedback_only]
    ranked = sorted(with_full_access, key=lambda source: bool(source.calls_per_s))
    return tuple(source.file or source.text or "" for source in ranked) or None
