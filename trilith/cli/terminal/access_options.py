"""Token and TLS options shared by all commands that call a service.

No option takes the token itself, because other users of a machine can read command lines.
"""

from __future__ import annotations

import inspect
import os
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_type_hints

import typer

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.rpc.tls import Tls

    Service = Literal["predict", "events", "admin"]

_PANEL = "Token and TLS"

OPTIONS: dict[str, Any] = {
    "token_file": Annotated[
        Path | None,
        typer.Option(
            "--token-file",
            metavar="FILE",
            help="File that contains the service's token. Default: the environment variable "
            "TRILITH_PREDICT_TOKEN, TRILITH_EVENTS_TOKEN or TRILITH_ADMIN_TOKEN.",
            rich_help_panel=_PANEL,
        ),
    ],
    "tls_ca": Annotated[
        Path | None,
        typer.Option(
            "--tls-ca",
            envvar="TRILITH_TLS_CA",
            metavar="FILE.pem",
            help="Use TLS, and trust the certificate authorities in this file.",
            rich_help_panel=_PANEL,
        ),
    ],
    "tls_cert": Annotated[
        Path | None,
        typer.Option(
            "--tls-cert",
            envvar="TRILITH_TLS_CERT",
            metavar="FILE.pem",
            help="Client certificate, for a server that requires mutual TLS.",
            rich_help_panel=_PANEL,
        ),
    ],
    "tls_key": Annotated[
        Path | None,
        typer.Option(
            "--tls-key",
            envvar="TRILITH_TLS_KEY",
            metavar="FILE.pem",
            help="The private key of --tls-cert.",
            rich_help_panel=_PANEL,
        ),
    ],
}


@dataclass(frozen=True, slots=True)
class AccessOptions:
    """The values of a command's token and TLS options."""

    service: Service
    token_file: Path | None = None
    tls_ca: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None

    @property
    def token(self) -> str | Path | None:
        """The token file, else the token in the service's environment variable, else None."""
        return self.token_file or os.environ.get(f"TRILITH_{self.service.upper()}_TOKEN") or None

    @property
    def tls(self) -> Tls | None:
        """The TLS settings, or None for plaintext. Raises SpecError if a certificate or key is missing."""
        if self.tls_ca is None and self.tls_cert is None and self.tls_key is None:
            return None
        from trilith.base.rpc.tls import Tls

        return Tls(self.tls_cert, self.tls_key, self.tls_ca)


def with_access_options(service: Service) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that replaces a command's `access` argument with the token and TLS options."""

    def decorate(function: Callable[..., None]) -> Callable[..., None]:
        @wraps(function)
        def command(**arguments: Any) -> None:
            options: dict[str, Any] = {name: arguments.pop(name) for name in OPTIONS}
            function(**arguments, access=AccessOptions(service, **options))

        declared = inspect.signature(function).parameters.values()
        return with_parameters(
            command, [parameter for parameter in declared if parameter.name != "access"], OPTIONS
        )

    return decorate


def with_parameters(
    command: Callable[..., None],
    declared: list[inspect.Parameter],
    added: Mapping[str, Any],
    defaults: Mapping[str, Any] | None = None,
) -> Callable[..., None]:
    """Give a typer command the parameters `declared` plus the options `added`, which default to `defaults` or None."""
    hints = get_type_hints(inspect.unwrap(command), include_extras=True)
    parameters = [
        parameter.replace(annotation=hints[parameter.name], kind=inspect.Parameter.KEYWORD_ONLY)
        for parameter in declared
    ]
    parameters += [
        inspect.Parameter(
            name,
            inspect.Parameter.KEYWORD_ONLY,
            default=(defaults or {}).get(name),
            annotation=annotation,
        )
        for name, annotation in added.items()
    ]

    # typer reads these attributes, and wraps() copied them from the wrapped function.
    command.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    vars(command)["__signature__"] = inspect.Signature(parameters)
    del vars(command)["__wrapped__"]
    return command
