"""Tests the scope and lifetime of tokens that users sign with their certificate's key."""

import base64
from dataclasses import replace
from datetime import timedelta
from typing import Any

import grpc
import jwt
import pytest

from controller.auth.active_calls import ClientRejected
from controller.auth.client_identity import CertificateAuthenticator
from controller.auth.identities import ClientIdentity
from controller.auth.users import UserAuthenticator
from souverix.trust.certificate_tokens import MAX_TOKEN_LIFETIME, sign_token
from souverix.trust.certificates import to_der
from souverix.trust.files import Credentials, ReloadedCredentials
from souverix.trust.identity import Kind
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import child_controller, root_controller


class Call:
    """A fake gRPC context for a call with a token."""

    def __init__(self, token: str) -> None:
        self._token = token

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return (("authorization", f"Bearer {self._token}"),)


class Region:
    """The user authenticator of region-a's controller, which has no OIDC provider."""

    def __init__(self, tree: CertificateTree) -> None:
        self.tree = tree
        self.now = tree.made_at
        credentials = ReloadedCredentials(tree.controller("region-a"))
        state = child_controller(root_controller(), "region-a-control", "region-a").state
        self.certificates = CertificateAuthenticator(credentials, state, lambda: self.now)
        self.people = UserAuthenticator(self.certificates, None, "region-a", lambda: self.now)

    def leaf(self, domain: str = "region-a", kind: Kind = Kind.USER) -> Credentials:
        return self.tree.leaf(domain, kind, "alice").read()

    def rejection_reason(self, token: str) -> str:
        with pytest.raises(ClientRejected) as exc_info:
            self.people.authenticate(Call(token))
        return exc_info.value.reason


@pytest.fixture
def region(certificate_tree: CertificateTree) -> Region:
    return Region(certificate_tree)


def test_token_authenticates_the_certificate_owner_for_an_hour(region: Region) -> None:
    token = sign_token(region.leaf("global"), "region-a", region.now)
    proof = region.people.authenticate(Call(token))
    assert (proof.principal, proof.domain) == ("user:alice", "global")
    assert proof.not_after - region.now <= MAX_TOKEN_LIFETIME + timedelta(minutes=1)
    region.now += MAX_TOKEN_LIFETIME + timedelta(minutes=2)
    assert region.rejection_reason(token) == "TOKEN_EXPIRED"


def test_token_is_valid_in_only_one_domain(region: Region) -> None:
    token = sign_token(region.leaf(), "region-b", region.now)
    assert region.rejection_reason(token) == "TOKEN_AUDIENCE_MISMATCH"


def test_machine_and_untrusted_certificates_are_rejected(region: Region) -> None:
    machine = sign_token(region.leaf(kind=Kind.NODE), "region-a", region.now)
    assert region.rejection_reason(machine) == "TOKEN_IDENTITY_MISSING"
    stranger = sign_token(region.leaf("region-b"), "region-a", region.now)
    assert region.rejection_reason(stranger) == "CERTIFICATE_ISSUER_UNKNOWN"
    assert region.rejection_reason("eyJhbGciOiJFUzI1NiJ9.e30.") == "TOKEN_ISSUER_UNKNOWN"


def test_token_is_rejected_if_its_certificate_is_rejected(region: Region) -> None:
    def revoke(_: ClientIdentity) -> None:
        raise ClientRejected(grpc.StatusCode.UNAUTHENTICATED, "CERTIFICATE_REVOKED", "")

    token = sign_token(region.leaf(), "region-a", region.now)
    region.certificates.checks.append(revoke)
    assert region.rejection_reason(token) == "CERTIFICATE_REVOKED"


def test_only_the_owner_of_the_certificate_can_sign(region: Region) -> None:
    """Certificates are public, so anyone who has seen one can put it in a token."""
    seen, own = region.leaf(), region.leaf()
    forged = sign_token(replace(own, certificates=seen.certificates), "region-a", region.now)
    assert region.rejection_reason(forged) == "TOKEN_SIGNATURE_INVALID"


def test_token_cannot_extend_its_lifetime_or_choose_its_algorithm(region: Region) -> None:
    held = region.leaf()
    good = sign_token(held, "region-a", region.now)
    header, claims = jwt.get_unverified_header(good), jwt.decode(good, options={"verify_signature": False})

    def signed(key: Any, algorithm: str, more: dict[str, Any]) -> str:
        return jwt.encode(claims | more, key and jwt.Key.load(key, algorithm), algorithm, {**header, "alg": algorithm})

    assert region.rejection_reason(signed(held.key, "ES256", {"exp": claims["exp"] + 1})) == "TOKEN_LIFETIME_TOO_LONG"
    shared = base64.b64encode(to_der(held.leaf))
    assert region.rejection_reason(signed(shared, "HS256", {})) == "TOKEN_ALGORITHM_UNSUPPORTED"
    assert region.rejection_reason(signed(None, "none", {})) == "TOKEN_ALGORITHM_UNSUPPORTED"
