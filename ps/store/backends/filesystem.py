"""A wrapper of fsspec filesystems that adds timeouts, store errors and atomic writes."""

from __future__ import annotations

import inspect
import os
import re
from concurrent.futures import TimeoutError as FutureTimeoutError
from typing import TYPE_CHECKING, Any

import fsspec

from trilith.base.background import run_in_background
from trilith.base.errors import FileMissingError, SpecError, StoreUnavailableError
from trilith.base.redaction import redact_text, redact_url, url_secrets
from trilith.ps.store.location import release_temporary_name, reserve_temporary_name

if TYPE_CHECKING:
    from collections.abc import Callable

# Protocols whose put replaces a file atomically.
_ATOMIC = {"memory", "s3", "s3a", "gs", "gcs", "az", "abfs", "abfss"}
# A transfer's timeout is extended by its size at this rate.
_BYTES_PER_S = 1 << 20
# The client retries failed connections within the deadline.
_S3_CLIENT = {
    "connect_timeout": 10,
    "read_timeout": 30,
    "retries": {"max_attempts": 3, "mode": "standard"},
}
# Many S3-compatible servers reject the checksums that newer clients add, or store them in the data. Store
# files have their own checksums and requests are signed, so these are off unless the user sets them.
# This maps each option of the client to the environment variable by which a user sets it.
_S3_CHECKSUMS = {
    "request_checksum_calculation": "AWS_REQUEST_CHECKSUM_CALCULATION",
    "response_checksum_validation": "AWS_RESPONSE_CHECKSUM_VALIDATION",
}
# Matches the error from buckets that require a checksum, such as those with object lock.
_ASKS_FOR_CHECKSUMS = re.compile(r"content-md5|x-amz-checksum", re.IGNORECASE)
# The pipe_file() arguments that prevent overwriting. Each client supports at most some of them.
_CONDITIONS: dict[str, object] = {"mode": "create", "overwrite": False}
# The package to install for each protocol, for the message if it is missing.
_DRIVERS = {
    "s3": "Trilith with the 's3' extra",
    "s3a": "Trilith with the 's3' extra",
    "gs": "gcsfs",
    "gcs": "gcsfs",
    "az": "adlfs",
    "abfs": "adlfs",
    "abfss": "adlfs",
}
# The maximum length of a quoted client error, which may be a whole HTML page.
_MAX_ERROR_LENGTH = 400


class BoundedFilesystem:
    """An fsspec filesystem whose operations have a timeout. Raises SpecError for an invalid URL.

    `url` has its credentials masked. `has_atomic_put` is True if fsspec's pipe_file() is atomic, and
    `condition` holds the pipe_file() arguments that prevent overwriting, if the client has any.
    """

    def __init__(self, url: str, *, deadline_s: float) -> None:
        scheme, _, place = url.partition("://")
        if not place.strip("/") and scheme != "memory":
            raise SpecError(
                f"store {redact_url(url)} has no bucket or host; use {scheme}://NAME/FOLDER"
            )

        options: dict[str, Any] = {}
        self.is_s3 = scheme in {"s3", "s3a"}
        # If a bucket demands checksums, call() replaces the client once, and repeats the operation.
        self._may_add_checksums = self.is_s3
        if self.is_s3:
            checksums = {
                key: "when_required"
                for key, variable in _S3_CHECKSUMS.items()
                if variable not in os.environ
            }
            # Do not cache listings, because other processes' files must be visible immediately.
            options = {"config_kwargs": {**_S3_CLIENT, **checksums}, "use_listings_cache": False}

        self.url = redact_url(url).rstrip("/")
        self._driver = _DRIVERS.get(scheme)
        self._opened_url = url
        self._secrets = url_secrets(url)
        self._deadline_s = deadline_s
        # Some clients connect immediately, so opening needs a timeout too.
        self.fs, root = self._connect_with_timeout(lambda: fsspec.core.url_to_fs(url, **options))
        self.root = root.rstrip("/")

        protocols = {self.fs.protocol} if isinstance(self.fs.protocol, str) else self.fs.protocol
        self.in_memory = "memory" in protocols
        self.has_atomic_put = not _ATOMIC.isdisjoint(protocols)
        # An asynchronous client declares its arguments in _pipe_file(), which pipe_file() only wraps.
        pipe_file = getattr(self.fs, "_pipe_file", self.fs.pipe_file)
        parameters = inspect.signature(pipe_file).parameters
        self.condition = {key: value for key, value in _CONDITIONS.items() if key in parameters}

    def _connect_with_timeout(self, connect: Callable[[], tuple[Any, str]]) -> tuple[Any, str]:
        """Call connect() with a timeout. Raises SpecError or StoreUnavailableError."""
        try:
            return _run_with_timeout(self._deadline_s, "opened", connect)
        except ImportError as error:
            install = f"install {self._driver or 'that library'}"
            raise SpecError(
                f"store {self.url} needs a library that is not installed ({self._format_error(error)}); {install}"
            ) from error
        except ValueError as error:
            raise SpecError(
                f"store {self.url!r} is not a URL that fsspec supports: {self._format_error(error)}"
            ) from error
        except _NoAnswerError as error:
            raise StoreUnavailableError(
                f"store {self.url} could not be opened within {self._deadline_s:.3g} s; check that "
                "its host can be reached"
            ) from error
        # Clients raise errors of any type (see call()).
        except Exception as error:
            raise StoreUnavailableError(
                f"store {self.url} could not be opened: {type(error).__name__}: {self._format_error(error)}; "
                "check the URL, the network connection and the credentials"
            ) from error

    def call[T](self, name: str, what: str, function: Callable[[], T], size: int = 0) -> T:
        """Run a filesystem operation with a timeout. Raises FileMissingError or StoreUnavailableError.

        name: The file, for messages.
        what: A past participle for messages, such as "written". Only "read" can raise FileMissingError.
        function: The operation. It may be called a second time, and keeps running after a timeout.
        size: The bytes transferred, which extend the timeout.
        """
        deadline_s = self._deadline_s + size / _BYTES_PER_S
        try:
            return _run_with_timeout(deadline_s, what, function)
        except FileNotFoundError as error:
            if what == "read":
                raise FileMissingError(self.url, name) from error
            raise self._unavailable_error(name, what, error) from error
        except _NoAnswerError as error:
            raise StoreUnavailableError(
                f"{self.url}/{name} could not be {what} within {deadline_s:.3g} s; check that the "
                "store can be reached"
            ) from error
        except PermissionError as error:
            raise self._unavailable_error(
                name,
                what,
                error,
                "grant these credentials read, write, list and delete permissions there",
            ) from error
        # Clients raise errors of any type, including those of their transport and parser.
        except Exception as error:
            if self._may_add_checksums and _ASKS_FOR_CHECKSUMS.search(str(error)):
                self._add_checksums()
                return self.call(name, what, function, size)
            raise self._unavailable_error(name, what, error) from error

    def _add_checksums(self) -> None:
        """Switch to a client that adds checksums to its writes."""
        self._may_add_checksums = False
        config = {**_S3_CLIENT, "request_checksum_calculation": "when_supported"}
        self.fs, _ = self._connect_with_timeout(
            lambda: fsspec.core.url_to_fs(
                self._opened_url, config_kwargs=config, use_listings_cache=False
            )
        )

    def exists(self, path: str) -> bool:
        """Return whether a path exists, bypassing caches. Use this inside call()."""
        self.fs.invalidate_cache(path)
        return bool(self.fs.exists(path))

    def put(self, path: str, data: bytes) -> None:
        """Write a whole file, atomically if the filesystem allows. Use this inside call()."""
        if self.has_atomic_put:
            self.fs.pipe_file(path, data)
            return
        temporary = self.temporary_path(path)
        try:
            self.fs.pipe_file(temporary, data)
            self.fs.mv(temporary, path)
        except BaseException:
            if self.exists(temporary):
                self.fs.rm_file(temporary)
            raise
        finally:
            release_temporary_name(temporary)

    def temporary_path(self, path: str) -> str:
        """Return a temporary path from which a file is moved into place. Use this inside call()."""
        self.fs.makedirs(path.rpartition("/")[0], exist_ok=True)
        return reserve_temporary_name(path)

    def _format_error(self, error: Exception) -> str:
        """Format a client's error as one short line, without credentials."""
        message = " ".join(redact_text(str(error), *self._secrets).split())
        return message if len(message) <= _MAX_ERROR_LENGTH else f"{message[:_MAX_ERROR_LENGTH]}…"

    def _unavailable_error(
        self,
        name: str,
        what: str,
        error: Exception,
        usual: str = "check that the store exists, is reachable and accepts these credentials",
    ) -> StoreUnavailableError:
        """Build the error for a failed operation. `usual` is the default advice for unknown error codes."""
        code = error_code(error)
        unavailable = StoreUnavailableError(
            f"{self.url}/{name} could not be {what}: {code or type(error).__name__}: {self._format_error(error)}; "
            f"{s3_error_advice(code) or usual}"
        )
        unavailable.is_denied = isinstance(error, PermissionError)
        return unavailable


class _NoAnswerError(Exception):
    """A filesystem operation has timed out."""


def _run_with_timeout[T](deadline_s: float, what: str, function: Callable[[], T]) -> T:
    """Run a function in a thread, and raise _NoAnswerError if it exceeds the timeout."""
    outcome = run_in_background(function, f"store {what}")
    try:
        return outcome.result(timeout=deadline_s)
    except FutureTimeoutError as error:
        if outcome.done():  # the function's own error
            raise
        raise _NoAnswerError from error


# Advice for each S3 error code.
_ADVICE = {
    "AuthorizationHeaderMalformed": "set AWS_DEFAULT_REGION to the region of the bucket",
    "IllegalLocationConstraintException": "set AWS_DEFAULT_REGION to the region of the bucket",
    "PermanentRedirect": "set AWS_DEFAULT_REGION to the region of the bucket",
    "SecondLevelDomainForbidden": "set addressing_style = virtual under s3 = in ~/.aws/config",
    "RequestTimeTooSkewed": "correct this machine's clock",
    "SignatureDoesNotMatch": "check the secret key, and that no proxy changes headers",
    "SlowDown": "save checkpoints less often (store.checkpoint_every)",
    "NotImplemented": "this server lacks a required S3 feature; see docs/guides/checkpoints.md",
}


def http_status(error: BaseException) -> int | None:
    """Return the HTTP status of an S3 error, or None if there was no response."""
    status = _error_response(error).get("ResponseMetadata", {}).get("HTTPStatusCode")
    return status if isinstance(status, int) else None


def error_code(error: BaseException) -> str | None:
    """Return an S3 error's code, such as NoSuchBucket, or None if the server sent none."""
    code = _error_response(error).get("Error", {}).get("Code")
    return code if isinstance(code, str) and not code.isdecimal() else None


def s3_error_advice(code: str | None) -> str | None:
    """Return advice for an S3 error code, or None if there is none."""
    return _ADVICE.get(code or "")


def _error_response(error: BaseException) -> dict[str, Any]:
    """Return botocore's parsed response, which s3fs wraps in an OSError."""
    response = getattr(error.__cause__, "response", None)
    return response if isinstance(response, dict) else {}
