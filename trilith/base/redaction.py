"""Redact secrets from messages and logs.

A URL may contain a user name, a password or a signed query. Every printed, logged or transmitted message
passes through this module. Code that opens a URL uses the original.
"""

from __future__ import annotations

import re
from urllib.parse import unquote

HIDDEN = "***"
# An error text that is appended to the name of the malformed value.
ALMOST_A_URL = "has a user name and password but no :// after the URL scheme; add ://"

# Input may be long and untrusted, so every pattern is bounded or anchored to run in linear time.

# Captures a URL's scheme with its slashes, and the rest.
_URL = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*:/{1,3})(.*)", re.DOTALL)
# Matches a known scheme without its full "://", as in "s3:key" or "s3//key". Such a mistyped URL would be created as a
# local path, and its password would appear in messages.
_ALMOST_A_URL = re.compile(r"(s3a?|gs|gcs|az|abfss?|adl|https?|s?ftp|hdfs)(:(?!//)|//)")
# Matches a URL within a text, without the punctuation that follows it.
_URL_IN_TEXT = re.compile(r"""[A-Za-z][A-Za-z0-9+.-]{0,20}:/{1,3}[^\s'"<>]*[^\s'"<>.,;:!?)}\]]""")
# Captures the "?name=" or "&name=" of a query parameter, and its value.
_PARAMETER = re.compile(r"([?&;][^=&;?]*=)([^&;]*)")
# Help texts use the placeholder PORT.
_PORT = re.compile(r"[0-9]{0,5}|PORT")
_WEB = ("http:", "https:")
_SECRET_NAME = re.compile(
    r"token|passw|pwd|secret|credential|signature|auth|webhook|jaas|key\.pem"
    r"|(?:access|api|private|account)[-_ ]?key",
    re.IGNORECASE,
)
# Matches a secret's name with the separator after it, and then the rest of the text.
_ASSIGNED = re.compile(
    rf"""((?:{_SECRET_NAME.pattern})[\w-]{{0,40}}["']?(?:\s{{0,9}}[:=]\s{{0,9}}|\s))(.+)""",
    re.IGNORECASE | re.DOTALL,
)
# Shorter strings are not treated as secrets, because they occur everywhere.
_LEAST_SECRET = 4


def redact_url(url: str) -> str:
    """Redact a URL's user name, password and query values. Return any other string unchanged.

    This errs toward hiding too much, because a password may contain / or @, and the final @ may be missing:

        s3://key:a/b@bucket/model    s3://***@bucket/model
        s3://key:secret/model        s3://key:***
        https://host/file?sig=abc    https://host/file?sig=***
        https://host/file?abc        https://host/file?***
        s3://bucket/part-?.csv       is unchanged
    """
    match = _URL.fullmatch(url)
    if match is None:
        return f"{HIDDEN}@{url.rpartition('@')[2]}" if is_malformed_credential_url(url) else url

    scheme = match[1]
    rest = match[2]
    location, question_mark, query = rest.partition("?")
    authority = location.partition("/")[0]
    has_credentials = "@" in authority or (":" in authority and "@" in rest)
    is_ipv6 = authority.startswith("[")
    if has_credentials:
        _, _, after_credentials = rest.rpartition("@")
        location, question_mark, query = after_credentials.partition("?")
        location = f"{HIDDEN}@{location}"
    elif ":" in authority and not is_ipv6:
        host, _, port = authority.partition(":")
        if not _PORT.fullmatch(port):  # it may be a password without the final @
            return f"{scheme}{host}:{HIDDEN}"

    if not question_mark:
        return f"{scheme}{location}"
    if "=" not in query:  # in a path, ? is a glob wildcard
        query = HIDDEN if scheme.lower().startswith(_WEB) else query
        return f"{scheme}{location}?{query}"
    return scheme + location + _PARAMETER.sub(rf"\1{HIDDEN}", f"?{query}")


def strip_credentials(url: str) -> str:
    """Remove a URL's password, with its user name, and its query. Return any other string unchanged.

    Unlike a redacted URL, the result can be opened with credentials from the environment:

        sftp://anna:a/b@host/model?sig=abc    sftp://host/model
        abfs://container@account/model        is unchanged
    """
    match = _URL.fullmatch(url)
    if match is None:
        return url
    scheme = match[1]
    rest = match[2]
    authority = rest.partition("/")[0]
    has_password = ":" in authority.partition("@")[0] and "@" in rest
    # Web servers accept a token in place of the user name.
    has_token = scheme.lower().startswith(_WEB) and "@" in authority
    location = rest.rpartition("@")[2] if has_password or has_token else rest
    path, _, query = location.partition("?")
    return scheme + (path if "=" in query else location)  # in a path, ? is a glob wildcard


def redact_text(text: str, *secrets: str) -> str:
    """Redact the credentials of every URL in a string, and all occurrences of the given secrets."""
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, HIDDEN)
    return _URL_IN_TEXT.sub(lambda url: redact_url(url[0]), text)


def redact_value(text: str) -> str:
    """Redact a value from a configuration file, including any text after a word such as "token".

    This keeps a secret out of error messages even if its key was mistyped.
    """
    return _ASSIGNED.sub(rf"\g<1>{HIDDEN}", redact_text(redact_url(text)))


def is_malformed_credential_url(text: str) -> bool:
    """Return whether a string looks like a URL with credentials that lacks its "://"."""
    scheme = _ALMOST_A_URL.match(text)
    if scheme is None:
        return False
    credentials, _, _ = text[scheme.end() :].rpartition("@")  # empty if there is no @
    return ":" in credentials


def is_secret_name(name: str) -> bool:
    """Return whether a key or environment variable with this name is likely to hold a secret."""
    return _SECRET_NAME.search(name) is not None


def url_secrets(url: str) -> tuple[str, ...]:
    """Return the parts of a URL that redact_url() hides, in case a library repeats them in a message."""
    shown = redact_url(url)
    if shown == url:
        return ()

    _, _, rest = url.partition("://")
    credentials = rest.rpartition("@")[0]
    query_values = (value for _, value in _PARAMETER.findall(url))
    parts = {credentials, *credentials.split(":"), *query_values}
    if shown.endswith(HIDDEN):  # the @ is missing, or the query has no parameter name
        parts |= {rest.partition(separator)[2] for separator in ":?"}
    parts |= {unquote(part) for part in parts}
    return tuple(part for part in parts if len(part) >= _LEAST_SECRET)
