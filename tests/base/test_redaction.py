"""Secrets in texts: no part of a URL's credentials is printed, whatever is wrong with it."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from trilith.base.errors import SpecError, StoreInUseError
from trilith.base.redaction import (
    is_malformed_credential_url,
    redact_text,
    redact_url,
    redact_value,
    url_secrets,
)

# Signs of a password, with those that have a meaning in URLs.
_SECRET = st.text(st.sampled_from("QZ47/@:+= %&?#é"), min_size=6, max_size=20).map(
    lambda text: f"Hunter{text}2Hunter"
)


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("s3://AKIA:se/c@ret@bucket/x", "s3://***@bucket/x"),
        ("https://token@host:8080/x", "https://***@host:8080/x"),
        ("s3://AKIA:forgot-the-at/x", "s3://AKIA:***"),
        ("https://host/x?sig=a%2Fb&v=1", "https://host/x?sig=***&v=***"),
        ("https://host/x?secret", "https://host/x?***"),
        ("s3//AKIA:secret@bucket", "***@bucket"),
        # Nothing to hide:
        ("s3://bucket/a@b/day-?/x", "s3://bucket/a@b/day-?/x"),
        ("http://[::1]:80/x", "http://[::1]:80/x"),
        ("memory://x", "memory://x"),
        ("/data/a:b@c?d=e", "/data/a:b@c?d=e"),
    ],
)
def test_a_url_is_printed_without_its_secrets(url: str, shown: str) -> None:
    assert redact_url(url) == shown


@given(_SECRET)
@example("Hunter/@:2Hunter")
def test_password_is_redacted_whatever_characters_it_contains(secret: str) -> None:
    for url in (f"s3://AKIA:{secret}@bucket/x", f"https://host/x?sig={secret.replace('&', '')}"):
        assert "Hunter" not in redact_url(url)
        assert "Hunter" not in redact_text(f"cannot open {url}", *url_secrets(url))


def test_errors_never_show_url_credentials() -> None:
    url = "s3://AKIA:secret@bucket/x"
    for error in (SpecError(f"{url!r} is wrong"), StoreInUseError(url, "somebody")):
        assert "secret" not in str(error)
        assert "bucket/x" in str(error)


@pytest.mark.parametrize(
    "text", ["token:hunter2", "token hunter2", "api-key = hunter2 x", '"password": "hunter2"']
)
def test_value_after_a_secret_key_is_redacted(text: str) -> None:
    assert "hunter2" not in redact_value(text)


@pytest.mark.parametrize(
    "part", ["x", "token", "token-", "a:", "s3:", "s3://", "a:@", "&a=", "?", " ", "= ", "@"]
)
@pytest.mark.parametrize("begin", ["", "s3:", "https://h/?"])
def test_redacting_long_untrusted_text_is_fast(begin: str, part: str) -> None:
    text = begin + part * (200_000 // len(part))  # many minutes, if the time grew with its square
    for function in (redact_text, redact_url, redact_value, is_malformed_credential_url):
        function(text)


@pytest.mark.parametrize(
    "text",
    [
        "give auto, HOST:PORT or ray://HOST:PORT",
        "http://host:8500; check it (ray://head:10001), or http://[::1]:80.",
    ],
)
def test_addresses_in_a_sentence_are_not_redacted(text: str) -> None:
    assert redact_text(text) == text


def test_non_secret_words_are_not_redacted() -> None:
    assert redact_value("user_id") == "user_id"
    assert redact_value("token") == "token"
