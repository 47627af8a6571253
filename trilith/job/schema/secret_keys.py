"""Remove the secrets from a job file's keys, before they are copied to a report or to another job's store."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trilith.base.redaction import HIDDEN, redact_text, redact_url, strip_credentials

if TYPE_CHECKING:
    from collections.abc import Container

# A section that reads or writes a stream. Options for other libraries may hold a secret under any name.
_SOURCE = {
    "sasl": None,
    "settings": None,
    "catalog": None,
    "registry": dict.fromkeys(("username", "password", "token", "settings")),
}
_SERVICE = {"tokens": None}
# The keys that hold or locate secrets, as a tree of sections. None marks such a key.
_SECRET_KEYS = {
    "source": _SOURCE,
    "stages": {"history": _SOURCE, "items": _SOURCE},
    "join": {"kafka": _SOURCE},
    "guard": {"webhook": None},
    "serve": _SERVICE,
    "events": _SERVICE,
    "admin": _SERVICE,
    "status_page": _SERVICE,
    "tracing": {},
    "init_from": {},
}
# These sections name a store that the reader of the copy may need to open.
_STORE_KEYS = {"store": "url", "base": "store"}


def without_secrets(keys: dict[str, Any], from_variables: Container[str] = ()) -> dict[str, Any]:
    """Return the keys of a job file with the same model, but without its credentials and webhook.

    from_variables: The values that contain an environment variable's value. Any part of such a URL may be a secret.
    """
    public = dict(keys)
    for name, secret_keys in _SECRET_KEYS.items():
        if name in keys:
            public[name] = _remove(keys[name], secret_keys, from_variables)
    for name, key in _STORE_KEYS.items():
        section = keys.get(name)
        if isinstance(section, dict) and isinstance(section.get(key), str):
            public[name] = section | {key: strip_credentials(section[key])}
    return public


def _remove(value: Any, secret_keys: Any, from_variables: Container[str]) -> Any:
    """Return a value without the secret keys, and with the credentials of its URLs redacted."""
    if isinstance(value, dict):
        return {
            key: _remove(item, secret_keys.get(key, {}), from_variables)
            for key, item in value.items()
            if secret_keys.get(key, {}) is not None
        }
    if isinstance(value, list):
        return [_remove(item, {}, from_variables) for item in value]
    if not isinstance(value, str):
        return value

    scheme, separator, _ = value.partition("://")
    if separator and value in from_variables:
        return scheme + separator + HIDDEN
    return redact_text(redact_url(value))
