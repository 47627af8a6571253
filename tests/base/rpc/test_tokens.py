"""Tokens: who is let in, how often, and that files may be replaced while a service runs."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from trilith.base.clock import ManualClock
from trilith.base.errors import SpecError
from trilith.base.rpc.metadata import bearer_token
from trilith.base.rpc.tokens import ClientToken, TokenChecker, TokenSource, pick_internal_token

if TYPE_CHECKING:
    from pathlib import Path

ONE, TWO = "the-first-token", "the-second-token"


def test_only_callers_with_a_valid_token_are_admitted(tmp_path: Path) -> None:
    file = tmp_path / "tokens"
    file.write_text(f"{TWO}\n\n", encoding="utf-8")
    tokens = TokenChecker([TokenSource(ONE), TokenSource(file=file)], ManualClock())
    assert tokens.rejection_reason(ONE.encode()) is None
    assert tokens.rejection_reason(TWO.encode()) is None
    for token, why in ((b"", "none was sent"), (b"the-", "wrong"), (f"{TWO}\n".encode(), "wrong")):
        rejection = tokens.rejection_reason(token)
        assert rejection is not None
        assert why in rejection.why
        assert rejection.retry_after_s is None


def test_each_token_is_rate_limited_independently() -> None:
    clock = ManualClock()
    tokens = TokenChecker([TokenSource(ONE, calls_per_s=10.0), TokenSource(TWO)], clock)
    made = 0
    for _ in range(1_000):
        made += tokens.rejection_reason(ONE.encode()) is None
        assert tokens.rejection_reason(TWO.encode()) is None
        clock.advance_s(0.01)
    assert made == 10 + 10 * 10 - 1
    rejection = next(filter(None, (tokens.rejection_reason(ONE.encode()) for _ in range(20))))
    assert rejection.retry_after_s is not None
    clock.advance_s(rejection.retry_after_s)
    assert tokens.rejection_reason(ONE.encode()) is None


def test_low_rate_limit_admits_the_first_call() -> None:
    clock = ManualClock()
    tokens = TokenChecker([TokenSource(ONE, calls_per_s=0.1)], clock)
    assert tokens.rejection_reason(ONE.encode()) is None
    assert tokens.rejection_reason(ONE.encode()) is not None
    clock.advance_s(10.0)
    assert tokens.rejection_reason(ONE.encode()) is None


def test_replaced_token_file_is_reloaded(tmp_path: Path) -> None:
    clock, file = ManualClock(), tmp_path / "tokens"
    file.write_text(ONE, encoding="utf-8")
    tokens, own = TokenChecker([TokenSource(file=file)], clock), ClientToken(file)

    def replace(text: str) -> None:
        (tmp_path / "new").write_text(text, encoding="utf-8")
        (tmp_path / "new").replace(file)
        clock.advance_s(10.0)

    replace(f"{TWO}\n{ONE}")
    assert tokens.rejection_reason(ONE.encode()) is None
    assert tokens.rejection_reason(TWO.encode()) is None
    assert own.metadata == (("authorization", f"Bearer {TWO}"),)
    replace(TWO)
    assert tokens.rejection_reason(ONE.encode()) is not None
    # A client keeps its token while the file is being rewritten.
    replace("")
    assert own.metadata == (("authorization", f"Bearer {TWO}"),)


SPOILERS = {
    "deleted": lambda file: file.unlink(),
    "empty": lambda file: file.write_text("\n"),
    "invalid": lambda file: file.write_text(f"{ONE}\nhas a space in it"),
    "a folder": lambda file: (file.unlink(), file.mkdir()),
    "writable by all": lambda file: file.chmod(0o666),
}


@pytest.mark.parametrize("spoil", SPOILERS.values(), ids=SPOILERS)
def test_unusable_file_grants_nothing_and_other_files_still_reload(tmp_path, caplog, spoil) -> None:
    clock, partner, shop = ManualClock(), tmp_path / "partner", tmp_path / "shop"
    partner.write_text(ONE)
    shop.write_text(TWO)
    sources = [TokenSource(file=partner), TokenSource(file=shop)]
    running = TokenChecker(sources, clock)

    spoil(partner)
    shop.write_text("the-shops-next-token")
    restarted = TokenChecker(sources, clock)
    for _ in range(3):
        clock.advance_s(1.0)
        for tokens in (running, restarted):
            assert not tokens.is_accepted(ONE.encode())
            assert not tokens.is_accepted(TWO.encode())
            assert not tokens.is_accepted(b"")
            assert tokens.is_accepted(b"the-shops-next-token")
    assert sum(str(partner) in message for message in caplog.messages) == 2  # once for each
    assert ONE not in caplog.text

    with pytest.raises(SpecError, match="partner"):
        TokenChecker(sources[:1], clock)
    assert not TokenChecker(sources[:1], clock, needs_token=False).is_accepted(b"")


def test_token_works_again_soon_after_its_file_is_rewritten(tmp_path: Path) -> None:
    clock, file = ManualClock(), tmp_path / "tokens"
    file.write_text(ONE)
    tokens = TokenChecker([TokenSource(file=file)], clock)
    file.write_text("")
    clock.advance_s(1.0)
    assert not tokens.is_accepted(ONE.encode())
    file.write_text(ONE)
    clock.advance_s(0.05)
    assert tokens.is_accepted(ONE.encode())


def test_invalid_token_is_rejected_without_being_printed(tmp_path: Path) -> None:
    file = tmp_path / "tokens"
    for text in ("geheim", "geheim geheim", "gehéim-gehéim", ""):
        with pytest.raises(SpecError, match="8 or more printable ASCII") as rejected:
            TokenSource(text)
        file.write_text(f"{ONE}\n{text or 'x'}\n", encoding="utf-8")
        with pytest.raises(SpecError, match=f"{file}.*8 or more") as unread:
            TokenChecker([TokenSource(file=file)], ManualClock())
        assert "geh" not in f"{rejected.value}{unread.value}"
    assert ONE not in repr(TokenSource(ONE))


def test_job_calls_itself_with_the_least_limited_token_that_is_usable(tmp_path: Path) -> None:
    assert pick_internal_token([]) is None
    file = tmp_path / "token"
    file.write_text(TWO)
    sources = [
        TokenSource("the-public-token", feedback_only=True),
        TokenSource(ONE, calls_per_s=1.0),
        TokenSource(file=file),
    ]
    own = ClientToken(pick_internal_token(sources))
    assert bearer_token(own.metadata) == TWO.encode()
    file.unlink()
    assert bearer_token(own.metadata) == ONE.encode()


@pytest.mark.parametrize(
    "said",
    ["Bearer {}", "bearer {}", "BEARER  {} ", "{}"],
    ids=["usual", "lower", "blanks", "bare"],
)
def test_bearer_token_is_parsed_in_every_form_that_http_allows(said: str) -> None:
    assert bearer_token((("x", "y"), ("authorization", said.format(ONE)))) == ONE.encode()
    assert bearer_token((("authorization", f"Basic {ONE}"),)) != ONE.encode()
    assert bearer_token((("authorization", "Bearer "),)) == b""
