"""OIDC users in a running federation: authentication, authorization, auditing, and termination of active requests."""

import contextlib
import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest

from souverix.trust.channels import ClientTls
from souverix.trust.files import ROOTS_FILE
from souverix.trust.identity import Kind
from souverix.v1 import access_pb2, audit_pb2, options_pb2, policy_pb2
from tests.process.ctl import Ctl
from tests.support.fakes.tokens import AUDIENCE, ISSUER, Provider
from tools.lab.clients import Clients, error_reason
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.processes import free_port
from tools.lab.waiting import DEADLINE_S, wait_until

ROOT, ZONE = "global", "edge-zone-a1"
TREE = [
    DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
    # The root is the zone's master-of-record, so the zone forwards its writes.
    DomainPlan(ZONE, ROOT, log="sqlite", master_of_record="global-control", can_modify_policies=False),
]
WHOAMI = access_pb2.WhoAmIRequest()
Metadata = tuple[tuple[str, str], ...]


@dataclass
class OidcFederation:
    """The running federation, its OIDC provider, and clients without certificates."""

    federation: LocalFederation
    provider: Provider
    keys: Path
    addresses: dict[str, str]
    roots: Path
    admin: Clients
    root: Clients
    zone: Clients

    def replace_keys(self) -> None:
        self.provider.write(self.keys)

    def bind(self, member: str, role: options_pb2.Role, domain: str) -> None:
        """Creates a role binding as the configured administrator, who has a certificate."""
        request = access_pb2.CreateRoleBindingRequest(
            domain=domain,
            binding_id=f"b{abs(hash((member, role)))}",
            spec=access_pb2.RoleBindingSpec(role=role, members=[member]),
        )
        self.admin.stub.CreateRoleBinding(request, timeout=DEADLINE_S)


def as_person(token: str) -> Metadata:
    return (("authorization", f"Bearer {token}"),)


def expect_rpc_error(call: Callable[[], Any]) -> grpc.RpcError:
    with pytest.raises(grpc.RpcError) as exc_info:
        call()
    return exc_info.value


@pytest.fixture(scope="module")
def harness(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OidcFederation]:
    directory = tmp_path_factory.mktemp("federation")
    provider = Provider()
    keys = provider.write(directory / "jwks.json")
    federation = LocalFederation(directory, TREE)
    with federation, contextlib.ExitStack() as stack:
        addresses = {}
        for domain in (ROOT, ZONE):
            addresses[domain] = f"127.0.0.1:{free_port(taken=())}"
            federation.configure(
                domain,
                f'listen.user_address = "{addresses[domain]}"\n'
                f'[access.oidc]\nname = "corp"\nissuer = "{ISSUER}"\naudience = "{AUDIENCE}"\n'
                f"jwks = {json.dumps(str(keys))}\nclock_skew_s = 0\nmax_lifetime_s = 3600\n",
            )
        federation.start_all()
        roots = federation.certificates.leaf(ROOT, Kind.USER, "operator") / ROOTS_FILE
        nobody = ClientTls(roots.read_bytes(), None)
        yield OidcFederation(
            federation,
            provider,
            keys,
            addresses,
            roots,
            stack.enter_context(Clients(federation.address(ROOT), federation.client_tls(ROOT))),
            stack.enter_context(Clients(addresses[ROOT], nobody)),
            stack.enter_context(Clients(addresses[ZONE], nobody)),
        )


def test_token_identifies_the_user_and_its_groups_grant_roles(harness: OidcFederation) -> None:
    harness.bind("group:noc@corp", options_pb2.ROLE_OPERATOR, ROOT)
    me = harness.root.stub.WhoAmI(WHOAMI, timeout=DEADLINE_S, metadata=as_person(harness.provider.token()))
    assert (me.principal, me.issued_by, me.token_issuer) == ("oidc:alice@corp", ROOT, ISSUER)
    assert list(me.groups) == ["group:noc@corp"]
    assert [(g.role, g.domain) for g in me.grants] == [(options_pb2.ROLE_OPERATOR, ROOT)]
    assert me.expire_time.ToDatetime(UTC) > datetime.now(UTC) + timedelta(minutes=9)


def test_certificate_user_with_the_same_name_is_a_different_principal(harness: OidcFederation) -> None:
    """The configured admin is user:operator; a token of that name is not."""
    token = harness.provider.token("operator", groups=[])
    me = harness.root.stub.WhoAmI(WHOAMI, timeout=DEADLINE_S, metadata=as_person(token))
    assert (me.principal, list(me.grants)) == ("oidc:operator@corp", [])


def test_invalid_tokens_are_rejected_with_a_reason_and_audited(harness: OidcFederation) -> None:
    provider, now = harness.provider, datetime.now(UTC)
    bad = {
        "TOKEN_AUDIENCE_MISMATCH": provider.token(aud="another"),
        "TOKEN_ISSUER_UNKNOWN": provider.token(iss="https://evil"),
        "TOKEN_SIGNATURE_INVALID": Provider().token(),
        "TOKEN_EXPIRED": provider.token(at=now - timedelta(minutes=11)),
        "TOKEN_NOT_YET_VALID": provider.token(at=now + timedelta(minutes=2)),
        "TOKEN_LIFETIME_TOO_LONG": provider.token(lifetime=timedelta(days=1)),
        "TOKEN_CLAIM_MISSING": provider.token(without="exp"),
        "TOKEN_IDENTITY_MISSING": provider.token("two words"),
        "TOKEN_MALFORMED": "garbage",
        "TOKEN_ALGORITHM_UNSUPPORTED": "eyJhbGciOiJub25lIn0.e30.",
    }
    for reason, token in bad.items():
        rejection = expect_rpc_error(
            lambda token=token: harness.root.stub.WhoAmI(WHOAMI, timeout=DEADLINE_S, metadata=as_person(token))
        )
        assert (rejection.code(), error_reason(rejection)) == (grpc.StatusCode.UNAUTHENTICATED, reason)
    assert error_reason(expect_rpc_error(lambda: harness.root.stub.WhoAmI(WHOAMI))) == "TOKEN_MISSING"

    def audited() -> set[str]:
        request = audit_pb2.ListAuditEntriesRequest(domain=ROOT, page_size=100)
        page = harness.admin.stub.ListAuditEntries(request, timeout=DEADLINE_S)
        return {
            entry.record.reason
            for entry in page.entries
            if entry.record.outcome == audit_pb2.AUDIT_OUTCOME_DENIED and entry.record.principal == "user:anonymous"
        }

    wait_until(lambda: audited() >= {*bad, "TOKEN_MISSING"}, f"all in the audit log: {audited()}")


def test_oversized_token_is_rejected(harness: OidcFederation) -> None:
    token = harness.provider.token(filling="x" * 64 * 1024)
    rejection = expect_rpc_error(
        lambda: harness.root.stub.WhoAmI(WHOAMI, timeout=DEADLINE_S, metadata=as_person(token))
    )
    assert rejection.code() is not grpc.StatusCode.DEADLINE_EXCEEDED
    good = as_person(harness.provider.token())
    assert harness.root.stub.WhoAmI(WHOAMI, timeout=DEADLINE_S, metadata=good)


def test_denial_identifies_the_user_without_a_role(harness: OidcFederation) -> None:
    token = harness.provider.token("mallory", groups=[])
    request = policy_pb2.ListPoliciesRequest(domain=ROOT)
    rejection = expect_rpc_error(
        lambda: harness.root.stub.ListPolicies(request, timeout=DEADLINE_S, metadata=as_person(token))
    )
    assert error_reason(rejection) == "ACCESS_DENIED"
    assert "souverixctl create role-binding global --role viewer --member oidc:mallory@corp" in str(rejection.details())


def test_each_listener_accepts_only_its_own_credential_type(harness: OidcFederation) -> None:
    """The certificate listener rejects tokens, and the user listener rejects machine streams."""
    token = as_person(harness.provider.token())
    rejection = expect_rpc_error(lambda: harness.admin.stub.WhoAmI(WHOAMI, metadata=token))
    assert error_reason(rejection) == "TOKEN_NOT_ACCEPTED"
    federation = harness.federation
    with Clients(harness.addresses[ROOT], federation.client_tls(ROOT)) as with_certificate:
        rejection = expect_rpc_error(lambda: with_certificate.stub.WhoAmI(WHOAMI))
    assert error_reason(rejection) == "TOKEN_MISSING", "a certificate that nobody asked for is no name"
    with grpc.secure_channel(
        harness.addresses[ROOT], ClientTls(harness.roots.read_bytes(), None).channel_credentials()
    ) as channel:
        stream: Any = channel.stream_stream("/souverix.internal.v1.SyncService/Connect")
        rejection = expect_rpc_error(lambda: next(stream(iter([b""]), metadata=token)))
    assert rejection.code() is grpc.StatusCode.UNIMPLEMENTED


def test_forwarded_write_preserves_user_and_groups_within_the_zone(harness: OidcFederation) -> None:
    """This includes names with special characters, and a single group that is given as a string."""
    harness.bind("group:urn:corp:deploy@corp", options_pb2.ROLE_FLEET_ADMIN, ROOT)
    token = as_person(harness.provider.token("auth0|dora#1", groups="urn:corp:deploy"))

    def create(domain: str) -> Any:
        request = policy_pb2.CreatePolicyRequest(
            domain=domain, policy_id="by-dora", spec=policy_pb2.PolicySpec(version="1")
        )
        return harness.zone.stub.CreatePolicy(request, timeout=DEADLINE_S, metadata=token)

    def known_at_the_zone() -> bool:
        me = harness.zone.stub.WhoAmI(WHOAMI, timeout=DEADLINE_S, metadata=token)
        return [grant.domain for grant in me.grants] == [ZONE]

    wait_until(known_at_the_zone, "the binding at the zone")
    assert create(ZONE).receipt.controller == "global-control"
    assert harness.admin.policy(ZONE, "by-dora").update_principal == "oidc:auth0|dora#1@corp"
    assert error_reason(expect_rpc_error(lambda: create(ROOT))) == "ACCESS_DENIED"


def test_watch_is_closed_when_its_token_expires(harness: OidcFederation) -> None:
    token = as_person(harness.provider.token(lifetime=timedelta(seconds=3)))
    request = policy_pb2.WatchPoliciesRequest(domain=ROOT)
    watch = harness.root.stub.WatchPolicies(request, timeout=DEADLINE_S, metadata=token)
    rejection = expect_rpc_error(lambda: list(watch))
    assert error_reason(rejection) == "TOKEN_EXPIRED"


def test_souverixctl_rereads_the_token_file_for_each_request(harness: OidcFederation, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.touch(0o600)
    file.write_text(harness.provider.token("carol") + "\n")
    server = harness.addresses[ROOT]
    ctl = Ctl(server, SOUVERIX_TOKEN_FILE=str(file), SOUVERIX_CA=str(harness.roots))
    assert f"oidc:carol@corp, token issued by {ISSUER}, accepted in domain {ROOT}" in ctl("auth", "whoami").out
    file.write_text(harness.provider.token("carol", at=datetime.now(UTC) - timedelta(hours=1)))
    assert "TOKEN_EXPIRED" in ctl("auth", "whoami", code=5).err
    file.chmod(0o644)
    assert f"chmod 600 {file}" in ctl("auth", "whoami", code=2).err
    assert "--ca" in Ctl(server, SOUVERIX_TOKEN_FILE=str(file))("auth", "whoami", code=2).err


def test_replacing_a_key_closes_its_watches_and_rejects_its_tokens(harness: OidcFederation) -> None:
    token = as_person(harness.provider.token())
    request = policy_pb2.WatchPoliciesRequest(domain=ROOT)
    watch = harness.root.stub.WatchPolicies(request, timeout=DEADLINE_S, metadata=token)
    harness.provider.add("k2", Provider().keys["k1"][0], "ES256")
    del harness.provider.keys["k1"]
    harness.replace_keys()
    assert error_reason(expect_rpc_error(lambda: list(watch))) == "TOKEN_KEY_UNKNOWN"
    rejection = expect_rpc_error(lambda: harness.root.stub.WhoAmI(WHOAMI, metadata=token))
    assert error_reason(rejection) == "TOKEN_KEY_UNKNOWN"
    fresh = as_person(harness.provider.token(key_id="k2"))
    assert harness.root.stub.WhoAmI(WHOAMI, timeout=DEADLINE_S, metadata=fresh)
