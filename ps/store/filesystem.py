"""An fsspec filesystem with deadlines, the store's errors, and atomic writes."""

from __future__ import annotations

import inspect
import os
import re
import threading
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from typing import TYPE_CHECKING, Any, TypeVar

import fsspec

from trilith.base.errors import FileMissingError, SpecError, StoreUnavailableError
from trilith.base.redaction import printable_url, redacted, secrets_of
from trilith.ps.store.location import forget, name_beside

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

# Protocols whose put replaces a file atomically.
_ATOMIC = {"memory", "s3", "s3a", "gs", "gcs", "az", "abfs", "abfss"}
# A call that moves bytes may exceed its deadline by their number divided by this.
_BYTES_PER_S = 1 << 20
# The client retries failed connections within the deadline.
_S3_CLIENT = {
    "connect_timeout": 10,
    "read_timeout": 30,
    "retries": {"max_attempts": 3, "mode": "standard"},
}
# Many servers that speak S3 refuse the checksums that newer clients add, or store them among the data. Every file
# of a store has a checksum of its own, and what is sent is signed. A client does as its user has set.
_S3_CHECKSUMS = {
    "request_checksum_calculation": "AWS_REQUEST_CHECKSUM_CALCULATION",
    "response_checksum_validation": "AWS_RESPONSE_CHECKSUM_VALIDATION",
}
# What a bucket says that takes no file without one, as those that lock objects do.
_ASKS_FOR_CHECKSUMS = re.compile(r"content-md5|x-amz-checksum", re.IGNORECASE)
# Arguments of pipe_file() with which it creates a file and replaces none, by the parameter that a client has.
_CONDITIONS: dict[str, object] = {"mode": "create", "overwrite": False}
_DRIVERS = {
    "s3": "trilith[s3]",
    "s3a": "trilith[s3]",
    "gs": "gcsfs",
    "gcs": "gcsfs",
    "az": "adlfs",
    "abfs": "adlfs",
    "abfss": "adlfs",
}
# Of what a client says, which may be a whole page.
_SAID = 400


class BoundedFilesystem:
    """An fsspec filesystem, used through call() only. fs, root: as fsspec returns them. url: for people.

    in_memory: it is this process's memory. puts_at_once: pipe_file() is atomic. condition: arguments with which
    pipe_file() is to replace no file; empty: it has none. Raises SpecError for a URL that fsspec cannot open.
    """

    def __init__(self, url: str, *, deadline_s: float) -> None:
        scheme, _, place = url.partition("://")
        if not place.strip("/") and scheme != "memory":
            raise SpecError(
                f"store {printable_url(url)} names no bucket or host; write {scheme}://NAME/FOLDER"
            )
        options: dict[str, Any] = {}
        self._may_add_checksums = scheme in {"s3", "s3a"}
        if self._may_add_checksums:
            plain = {
                key: "when_required"
                for key, variable in _S3_CHECKSUMS.items()
                if variable not in os.environ
            }
            # Listings are not cached: other processes' files must be visible at once.
            options = {"config_kwargs": {**_S3_CLIENT, **plain}, "use_listings_cache": False}
        self.url = printable_url(url).rstrip("/")
        self._driver = _DRIVERS.get(scheme)
        self._opened_url = url
        self._secrets = secrets_of(url)
        self._deadline_s = deadline_s
        # Some clients connect at once, so opening has a deadline too.
        self.fs, root = self._opened(lambda: fsspec.core.url_to_fs(url, **options))
        self.root = root.rstrip("/")
        protocols = {self.fs.protocol} if isinstance(self.fs.protocol, str) else self.fs.protocol
        self.in_memory = "memory" in protocols
        self.puts_at_once = not _ATOMIC.isdisjoint(protocols)
        known = inspect.signature(getattr(self.fs, "_pipe_file", self.fs.pipe_file)).parameters
        self.condition = {key: value for key, value in _CONDITIONS.items() if key in known}

    def _opened(self, connect: Callable[[], tuple[Any, str]]) -> tuple[Any, str]:
        """What connect() returns within the deadline. Raises SpecError, StoreUnavailableError."""
        try:
            return _within(self._deadline_s, "opened", connect)
        except ImportError as error:
            install = f"pip install '{self._driver}'" if self._driver else "install it"
            raise SpecError(
                f"store {self.url} needs a library that is not installed ({self._said(error)}): {install}"
            ) from error
        except ValueError as error:
            raise SpecError(
                f"store {self.url!r} is not a URL that fsspec knows: {self._said(error)}"
            ) from error
        except _NoAnswerError as error:
            raise StoreUnavailableError(
                f"store {self.url} could not be opened within {self._deadline_s:.3g} s; check that "
                "its host can be reached"
            ) from error
        # Clients raise errors of any type: see call().
        except Exception as error:
            raise StoreUnavailableError(
                f"store {self.url} could not be opened: {type(error).__name__}: {self._said(error)}; check the "
                "URL, that its host can be reached, and that it takes these credentials"
            ) from error

    def call(self, name: str, what: str, function: Callable[[], T], size: int = 0) -> T:
        """The function's result within the deadline. what: for messages. size: bytes moved.

        Raises FileMissingError, StoreUnavailableError.
        """
        deadline_s = self._deadline_s + size / _BYTES_PER_S
        try:
            return _within(deadline_s, what, function)
        except FileNotFoundError as error:
            if what == "read":
                raise FileMissingError(self.url, name) from error
            raise self._unavailable(name, what, error) from error
        except _NoAnswerError as error:
            raise StoreUnavailableError(
                f"{self.url}/{name} could not be {what} within {deadline_s:.3g} s; check that the "
                "store can be reached"
            ) from error
        except PermissionError as error:
            raise self._unavailable(
                name, what, error, "let these credentials read, write, list and delete there"
            ) from error
        # Clients raise errors of any type: their own, their transport's, their parser's.
        except Exception as error:
            if self._may_add_checksums and _ASKS_FOR_CHECKSUMS.search(str(error)):
                self._add_checksums()
                return self.call(name, what, function, size)
            raise self._unavailable(name, what, error) from error

    def _add_checksums(self) -> None:
        """Go on with a client that adds checksums to what it writes."""
        self._may_add_checksums = False
        config = {**_S3_CLIENT, "request_checksum_calculation": "when_supported"}
        self.fs, _ = self._opened(
            lambda: fsspec.core.url_to_fs(
                self._opened_url, config_kwargs=config, use_listings_cache=False
            )
        )

    def exists(self, path: str) -> bool:
        """Whether a path exists now. Call it inside call()."""
        self.fs.invalidate_cache(path)
        return bool(self.fs.exists(path))

    def put(self, path: str, data: bytes) -> None:
        """Write a whole file, atomically if the filesystem can. Call it inside call()."""
        if self.puts_at_once:
            self.fs.pipe_file(path, data)
            return
        beside = self.beside(path)
        try:
            self.fs.pipe_file(beside, data)
            self.fs.mv(beside, path)
        except BaseException:
            if self.exists(beside):
                self.fs.rm_file(beside)
            raise
        finally:
            forget(beside)

    def beside(self, path: str) -> str:
        """A temporary path for a file that is written and then moved. Call it inside call()."""
        self.fs.makedirs(path.rpartition("/")[0], exist_ok=True)
        return name_beside(path)

    def _said(self, error: Exception) -> str:
        """What a client says, in one line, without the credentials of the URL that it may repeat."""
        said = " ".join(redacted(str(error), *self._secrets).split())
        return said if len(said) <= _SAID else f"{said[:_SAID]}…"

    def _unavailable(
        self,
        name: str,
        what: str,
        error: Exception,
        usual: str = "check that the store can be reached, exists and takes these credentials",
    ) -> StoreUnavailableError:
        """usual: the advice where the server's answer allows no better."""
        code = error_code(error)
        return StoreUnavailableError(
            f"{self.url}/{name} could not be {what}: {code or type(error).__name__}: {self._said(error)}; "
            f"{advice(code) or usual}"
        )


class _NoAnswerError(Exception):
    """A call that has not returned within its deadline."""


def _within(deadline_s: float, what: str, function: Callable[[], T]) -> T:
    """The function's result, or what it raises; _NoAnswerError if it takes longer."""
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            outcome.set_result(function())
        except BaseException as error:  # noqa: BLE001 - raised again by result(), below
            outcome.set_exception(error)

    # A daemon thread: a call that never returns must not keep the process alive.
    threading.Thread(target=run, name=f"store {what}", daemon=True).start()
    try:
        return outcome.result(timeout=deadline_s)
    except FutureTimeoutError as error:
        if outcome.done():  # the function's own error
            raise
        raise _NoAnswerError from error


# By the code of the error that an S3 server answered with.
_ADVICE = {
    "AuthorizationHeaderMalformed": "set AWS_DEFAULT_REGION to the region of the bucket",
    "IllegalLocationConstraintException": "set AWS_DEFAULT_REGION to the region of the bucket",
    "PermanentRedirect": "set AWS_DEFAULT_REGION to the region of the bucket",
    "SecondLevelDomainForbidden": "set addressing_style = virtual below s3 = in ~/.aws/config",
    "RequestTimeTooSkewed": "set the clock of this machine",
    "SignatureDoesNotMatch": "check the secret key, and that no proxy changes headers",
    "SlowDown": "let the job save less often (store.checkpoint_every)",
    "NotImplemented": "this server lacks a part of S3 that stores need: see docs/guides/checkpoints.md",
}


def http_status(error: BaseException) -> int | None:
    """The status that the server answered with; None if it did not."""
    status = _answer(error).get("ResponseMetadata", {}).get("HTTPStatusCode")
    return status if isinstance(status, int) else None


def error_code(error: BaseException) -> str | None:
    """The name that S3 has for the error, as in NoSuchBucket; None if the server sent none."""
    code = _answer(error).get("Error", {}).get("Code")
    return code if isinstance(code, str) and not code.isdecimal() else None


def advice(code: str | None) -> str | None:
    """What to do about an error of that name; None where it says too little."""
    return _ADVICE.get(code or "")


def _answer(error: BaseException) -> dict[str, Any]:
    """The answer as botocore has parsed it; s3fs hides it behind an error of the operating system."""
    found = getattr(error.__cause__, "response", None)
    return found if isinstance(found, dict) else {}
