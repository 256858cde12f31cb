"""Principal names are unique, are not normalized, and are safe to display and quote."""

import shlex
import string

import pytest
from hypothesis import given
from hypothesis import strategies as st

from souverix.trust.principals import MAX_NAME, NAME_PUNCTUATION, is_member, is_principal

NAMES = st.text(string.ascii_letters + string.digits + NAME_PUNCTUATION, min_size=1, max_size=60)


@given(NAMES, NAMES)
def test_distinct_users_have_distinct_principals(one: str, other: str) -> None:
    """The provider's name contains no @, so the last @ is an unambiguous separator."""
    called = {(name, at): f"oidc:{name}@{at}" for name in (one, other) for at in ("corp", "lab")}
    assert len(set(called.values())) == len(called)
    for (name, at), principal in called.items():
        assert is_principal(principal)
        assert principal.removeprefix("oidc:").rpartition("@")[::2] == (name, at)


@given(NAMES)
def test_name_is_a_single_word_and_is_safe_to_quote_in_a_shell(name: str) -> None:
    principal = f"oidc:{name}"
    assert principal.split() == [principal]
    assert shlex.split(f'grant "{principal}" {shlex.quote(principal)}')[1:] == [principal] * 2


@pytest.mark.parametrize("sign", [*' \t\n"$\\`!<>()[]{};*?', "ä", "\x1b", "\u202e", "\0"])
def test_control_and_deceptive_characters_are_rejected(sign: str) -> None:
    assert not is_principal(f"user:a{sign}b")
    assert not is_member(f"user:a{sign}")


def test_kind_and_length_are_bounded() -> None:
    assert is_principal("node:" + "x" * MAX_NAME)
    for text in ("alice", "user:", ":alice", "User:alice", "user:" + "x" * (MAX_NAME + 1)):
        assert not is_principal(text)
    assert not is_member("node:edge-7")
