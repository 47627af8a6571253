"""Secrets in texts for people: the one place that knows how a URL is printed.

A URL may carry a user and a password, or a signature in its query. Whatever is printed, logged or
sent as a message goes through here; whoever opens the URL has it as it is.
"""

from __future__ import annotations

import re
from urllib.parse import unquote

HIDDEN = "***"
# What is wrong with it, for a message that begins with its name.
ALMOST_A_URL = "has a user before an @, but no :// behind its scheme; add it"

# Texts may be long and come from strangers: every pattern is bounded, or anchored, so that the time is
# proportional to their length.
_URL = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*:/{1,3})(.*)", re.DOTALL)
# As a path, it would be created, and be named in every message with the password in it.
_ALMOST_A_URL = re.compile(r"(s3a?|gs|gcs|az|abfss?|adl|https?|s?ftp|hdfs)(:(?!//)|//)")
# Without the signs of the sentence around it.
_URL_IN_TEXT = re.compile(r"""[A-Za-z][A-Za-z0-9+.-]{0,20}:/{1,3}[^\s'"<>]*[^\s'"<>.,;:!?)}\]]""")
_PARAMETER = re.compile(r"([?&;][^=&;?]*=)([^&;]*)")
# Or as help texts write it.
_PORT = re.compile(r"[0-9]{0,5}|PORT")
_WEB = ("http:", "https:")
_SECRET_NAME = re.compile(
    r"token|passw|pwd|secret|credential|signature|auth|(?:access|api|private|account)[-_ ]?key",
    re.IGNORECASE,
)
_ASSIGNED = re.compile(
    rf"""((?:{_SECRET_NAME.pattern})[\w-]{{0,40}}["']?(?:\s{{0,9}}[:=]\s{{0,9}}|\s))(.+)""",
    re.IGNORECASE | re.DOTALL,
)
# Shorter texts are no secrets, and occur everywhere.
_LEAST_SECRET = 4


def printable_url(url: str) -> str:
    """A URL without its user, password and the values of its query; any other text as it is.

    Rather too much is hidden than too little: a password may hold any sign, also / and @, and the @
    behind it may have been forgotten.
    """
    found = _URL.fullmatch(url)
    if found is None:
        return f"{HIDDEN}@{url.rpartition('@')[2]}" if is_almost_a_url(url) else url
    scheme, rest = found[1], found[2]
    place, mark, query = rest.partition("?")
    authority = place.partition("/")[0]
    if "@" in authority or (":" in authority and "@" in rest):
        _, _, behind = rest.rpartition("@")
        place, mark, query = behind.partition("?")
        place = f"{HIDDEN}@{place}"
    elif not authority.startswith("[") and ":" in authority:
        host, _, port = authority.partition(":")
        if not _PORT.fullmatch(port):
            return f"{scheme}{host}:{HIDDEN}"
    if not mark:
        return f"{scheme}{place}"
    if "=" not in query:  # of a path, ? is a sign of a pattern
        query = HIDDEN if scheme.lower().startswith(_WEB) else query
        return f"{scheme}{place}?{query}"
    return scheme + place + _PARAMETER.sub(rf"\1{HIDDEN}", f"?{query}")


def redacted(text: str, *secrets: str) -> str:
    """A text with every URL in it as printable_url() has it, and without the given secrets."""
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, HIDDEN)
    return _URL_IN_TEXT.sub(lambda url: printable_url(url[0]), text)


def redacted_value(text: str) -> str:
    """A text that somebody has written into a file: also without what follows the name of a secret.

    So that a token whose key is mistyped is not printed with it.
    """
    return _ASSIGNED.sub(rf"\g<1>{HIDDEN}", redacted(printable_url(text)))


def is_almost_a_url(text: str) -> bool:
    """Whether a text was meant as a URL with credentials, and lacks the :// that makes it one."""
    scheme = _ALMOST_A_URL.match(text)
    return scheme is not None and ":" in text[scheme.end() :].rpartition("@")[0]


def is_secret(name: str) -> bool:
    """Whether a key or a variable of this name is likely to hold a secret."""
    return _SECRET_NAME.search(name) is not None


def secrets_of(url: str) -> tuple[str, ...]:
    """The parts of a URL that printable_url() hides, as a library may repeat them in a message."""
    shown = printable_url(url)
    if shown == url:
        return ()
    _, _, rest = url.partition("://")
    user = rest.rpartition("@")[0]
    parts = {user, *user.split(":"), *(value for _, value in _PARAMETER.findall(url))}
    if shown.endswith(HIDDEN):  # without the @, or without a name in the query
        parts |= {rest.partition(sign)[2] for sign in ":?"}
    parts |= {unquote(part) for part in parts}
    return tuple(part for part in parts if len(part) >= _LEAST_SECRET)
