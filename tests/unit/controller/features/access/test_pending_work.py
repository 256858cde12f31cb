"""Whose commands are named when a role binding loses a member."""

import pytest

from controller.features.access.former_operators import may_include


@pytest.mark.parametrize(
    ("member", "principals"),
    [
        ("group:noc@corp", ["oidc:alice@corp", "oidc:bob@example.org@corp"]),
        ("oidc:alice@corp", ["oidc:alice@corp"]),
        ("user:alice", ["user:alice"]),
    ],
)
def test_a_group_stands_for_all_users_of_its_identity_provider(member: str, principals: list[str]) -> None:
    issuers = ("oidc:alice@corp", "oidc:bob@example.org@corp", "oidc:alice@partner", "user:alice", "user:alice@corp")
    assert [issuer for issuer in issuers if may_include(member, issuer)] == principals
