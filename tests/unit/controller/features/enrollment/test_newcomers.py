"""Tests join tokens for controllers, users and multiple machines over TLS."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.auth.client_identity import published_cas
from controller.config.file import load_config
from controller.features.enrollment.api import check_spec
from controller.features.enrollment.issued_users import queue_for_audit
from controller.pki.signing import Ed25519Signer
from controller.replica.children import get_child_controllers
from controller.scheduling.steady_clock import utc_now
from controller.sync.child_budgets import ChildBudgets
from controller.sync.downstream import DownstreamBatcher
from federation.errors import InvalidWrite
from souverix.agent.v1 import join_pb2
from souverix.join.child import parse_grant, request_child_grant
from souverix.join.errors import JoinRejected
from souverix.join.token import Token, find_token
from souverix.trust.ca import new_csr
from souverix.trust.certificates import certificate_identity, fingerprint, parse_der
from souverix.trust.channels import ClientTls
from souverix.trust.files import TrustFiles
from souverix.trust.identity import Kind
from souverix.trust.keys import TlsKey, new_tls_key
from souverix.v1 import access_pb2, authority_pb2, domain_pb2, enrollment_pb2, options_pb2
from tests.support.clock import Clock
from tests.unit.controller.enrollment_harness import (
    DOMAIN,
    NODE,
    EnrollmentHarness,
    create_enrollment_files,
    serve_enrollment,
)
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.channels import open_channel
from tools.lab.stubs import Stub
from tools.lab.waiting import until

CONTROLLER = enrollment_pb2.ENROLLMENT_KIND_CONTROLLER
USER = enrollment_pb2.ENROLLMENT_KIND_USER


@pytest.fixture
async def parent(tmp_path: Path) -> AsyncIterator[EnrollmentHarness]:
    async with serve_enrollment(create_enrollment_files(tmp_path / "federation")) as running:
        yield running


@dataclass
class Child:
    """The keys of a new host."""

    key: TlsKey = field(default_factory=new_tls_key)
    signer: Ed25519Signer = field(default_factory=Ed25519Signer.generate)

    async def join(self, token: Token) -> join_pb2.ChildGrant:
        request = join_pb2.JoinControllerRequest(
            token=token.secret, request=new_csr(self.key), signing_key=self.signer.public_key
        )
        return parse_grant(await request_child_grant(token, request, 0))


def request_for(kind: Any, domain: str = "", **spec: Any) -> enrollment_pb2.CreateJoinTokenRequest:
    return enrollment_pb2.CreateJoinTokenRequest(domain=domain, spec={"kind": kind, **spec})


async def token_for(parent: EnrollmentHarness, kind: Any, **spec: Any) -> Token:
    token = find_token((await parent.stub.CreateJoinToken(request_for(kind, **spec))).full_token)
    assert token is not None
    return token


async def reason_of(call: Any) -> str:
    return str((await expect_rpc_error(call)).info.reason)


def children(parent: EnrollmentHarness) -> dict[str, str]:
    return get_child_controllers(parent.replica.config, parent.replica.state)


async def test_joined_child_is_recorded_and_can_retry_even_after_a_restart(tmp_path: Path) -> None:
    federation, child = create_enrollment_files(tmp_path), Child()
    async with serve_enrollment(federation) as parent:
        level = authority_pb2.AUTHORITY_LEVEL_REGIONAL
        token = await token_for(parent, CONTROLLER, name="region-a", level=level)
        grant, at_once = await asyncio.gather(child.join(token), child.join(token))
        assert at_once == grant
    async with serve_enrollment(federation) as parent:
        assert await child.join(token) == grant
        state = parent.replica.state
        assert children(parent) == {"region-a-control": "region-a"}
        assert state.authority.records["region-a"].level == level
        assert state.keys.find_domains_of_key("region-a-control", child.signer.key_id) == {"region-a"}
        assert published_cas(state, "region-a") == [parse_der(grant.certificates[0])]
        assert list(grant.parent_addresses) == [federation.address(DOMAIN)]
        [audited] = parent.audited("controller.joined")
        assert audited.details["key_id"] == child.signer.key_id


async def test_downstream_settings_and_limits_apply_to_a_child_that_has_joined(tmp_path: Path) -> None:
    federation = create_enrollment_files(tmp_path)
    with federation.config_path(DOMAIN).open("a") as settings:
        settings.write('\n[[downstream.domains]]\ndomain = "zone-1"\nbatch_size = 7\n')
    async with serve_enrollment(federation) as parent:
        for name in ("zone-1", "zone-2"):
            await Child().join(await token_for(parent, CONTROLLER, name=name))
        downstream = DownstreamBatcher(parent.replica.config, children(parent))
        spec = {"child_limits": [{"domain": "zone-1", "events_per_day": 12_345}]}
        limited = domain_pb2.UpdateDomainRequest(domain={"name": f"domains/{DOMAIN}", "spec": spec})
        await parent.stub.UpdateDomain(limited)
        budgets = (ChildBudgets(parent.replica).for_child(f"zone-{n}-control") for n in (1, 2))
        assert [12_345 in [use.limit for use in budget.usage(0)] for budget in budgets] == [True, False]
    assert [downstream.batch_events(f"zone-{n}-control") for n in (1, 2)] == [7, 0]


async def test_a_used_token_admits_no_other_keys(parent: EnrollmentHarness) -> None:
    token, child = await token_for(parent, CONTROLLER, name="zone-1"), Child()
    await child.join(token)
    for other in (Child(), Child(key=child.key), Child(signer=child.signer)):
        with pytest.raises(JoinRejected, match="JOIN_TOKEN_USED"):
            await other.join(token)


async def test_id_of_a_retired_child_cannot_be_reused(parent: EnrollmentHarness) -> None:
    used, spare = [await token_for(parent, CONTROLLER, name="zone-1") for _ in range(2)]
    child = Child()
    await child.join(used)
    retire = domain_pb2.RetireDomainRequest(name="domains/zone-1", reason="closed", force=True)
    await parent.stub.RetireDomain(retire)
    assert not children(parent)
    for token, message in ((used, "has since been retired"), (spare, "is retired")):
        with pytest.raises(JoinRejected, match=message):
            await child.join(token)
    error = await expect_rpc_error(parent.stub.CreateJoinToken(request_for(CONTROLLER, name="zone-1")))
    assert "is retired" in error.message


async def test_id_is_assigned_only_once(parent: EnrollmentHarness) -> None:
    tokens = [await token_for(parent, CONTROLLER, name="zone-1") for _ in range(2)]
    outcomes = await asyncio.gather(*(Child().join(t) for t in tokens), return_exceptions=True)
    [rejection] = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
    assert "ENROLLMENT_NAME_TAKEN" in str(rejection)
    for name in ("zone-1", DOMAIN):
        error = await expect_rpc_error(parent.stub.CreateJoinToken(request_for(CONTROLLER, name=name)))
        assert error.code == grpc.StatusCode.ALREADY_EXISTS


async def test_the_holder_of_a_token_cannot_choose_the_domain(parent: EnrollmentHarness) -> None:
    token = await token_for(parent, CONTROLLER, name="zone-1")
    token.details.name = "zone-2"
    grant = await Child().join(token)
    assert certificate_identity(parse_der(grant.certificates[0])).domain == "zone-1"


async def test_an_expired_token_creates_nothing(parent: EnrollmentHarness) -> None:
    soon = utc_now() + timedelta(minutes=1)
    token = await token_for(parent, CONTROLLER, name="zone-1", expire_time=soon)
    await Clock.running().advance(seconds=61)
    with pytest.raises(JoinRejected, match="JOIN_TOKEN_EXPIRED"):
        await Child().join(token)
    assert "zone-1" not in parent.replica.state.authority.records


async def test_token_is_sent_only_to_its_pinned_controller(parent: EnrollmentHarness) -> None:
    token = await token_for(parent, CONTROLLER, name="zone-1")
    for wrong in ({"root_sha256": bytes(32)}, {"path": ["above"]}):
        details = join_pb2.JoinTokenDetails(**wrong)
        details.MergeFrom(token.details)
        details.root_sha256 = wrong.get("root_sha256", details.root_sha256)
        with pytest.raises(JoinRejected, match=r"(?i)no credentials were sent"):
            await Child().join(replace(token, details=details))
    await Child().join(token)


async def test_token_of_the_wrong_kind_is_rejected_and_stays_unused(parent: EnrollmentHarness) -> None:
    for_child = await token_for(parent, CONTROLLER, name="zone-1")
    for_node = await token_for(parent, NODE)
    with pytest.raises(JoinRejected, match="JOIN_TOKEN_WRONG_KIND"):
        await Child().join(for_node)
    as_user = join_pb2.JoinUserRequest(token=for_node.secret, request=new_csr(new_tls_key()))
    for call in (parent.join.JoinUser(as_user), parent.enroll(for_child.secret, "n", new_tls_key())):
        assert await reason_of(call) == "JOIN_TOKEN_WRONG_KIND"
    await Child().join(for_child)
    assert (await parent.enroll(for_node.secret, "n", new_tls_key())).HasField("issued")


@pytest.mark.parametrize(
    ("kind", "spec", "wrong"),
    [
        (CONTROLLER, {}, "name"),
        (CONTROLLER, {"name": "z" * 60}, "name"),
        (CONTROLLER, {"name": "z", "level": authority_pb2.AUTHORITY_LEVEL_GLOBAL}, "level"),
        (CONTROLLER, {"name": "z", "needs_approval": True}, "needs_approval"),
        (USER, {"name": "bob", "max_uses": 2}, "max_uses"),
        (USER, {"name": "b ob"}, "name"),
        (NODE, {"node": "n", "max_uses": 2}, "max_uses"),
        (NODE, {"max_uses": 10_001}, "max_uses"),
    ],
)
def test_token_spec_accepts_only_the_fields_of_its_kind(kind: Any, spec: dict[str, Any], wrong: str) -> None:
    with pytest.raises(InvalidWrite, match=f"spec.{wrong}"):
        check_spec(request_for(kind, **spec).spec)


async def test_roles_limit_which_tokens_a_user_can_create(parent: EnrollmentHarness) -> None:
    await Child().join(await token_for(parent, CONTROLLER, name="zone-1"))
    for domain, name in (("zone-1", "zoe"), (DOMAIN, "gail")):
        spec = {"role": options_pb2.ROLE_DOMAIN_ADMIN, "members": [f"user:{name}"]}
        await parent.stub.CreateRoleBinding(
            access_pb2.CreateRoleBindingRequest(domain=domain, binding_id=name, spec=spec)
        )
    federation = parent.federation
    for name, request in (
        ("zoe", request_for(CONTROLLER, name="zone-2")),
        ("zoe", request_for(CONTROLLER, DOMAIN, name="zone-2")),
        ("gail", request_for(USER, DOMAIN, name="operator")),
        ("gail", request_for(enrollment_pb2.ENROLLMENT_KIND_REPLICA, DOMAIN, name="r2")),
    ):
        own = TrustFiles.in_directory(federation.certificates.leaf(DOMAIN, Kind.USER, name)).read()
        tls = ClientTls.from_credentials(own, own.controller_name())
        async with open_channel(federation.address(DOMAIN), (), tls) as channel:
            error = await expect_rpc_error(Stub(channel).CreateJoinToken(request))
        assert error.code == grpc.StatusCode.PERMISSION_DENIED, name


async def test_token_is_invalidated_when_its_creator_loses_the_role(parent: EnrollmentHarness) -> None:
    spec = {"role": options_pb2.ROLE_DOMAIN_ADMIN, "members": ["user:gail"]}
    binding = access_pb2.CreateRoleBindingRequest(domain=DOMAIN, binding_id="gail", spec=spec)
    await parent.stub.CreateRoleBinding(binding)
    federation = parent.federation
    own = TrustFiles.in_directory(federation.certificates.leaf(DOMAIN, Kind.USER, "gail")).read()
    tls = ClientTls.from_credentials(own, own.controller_name())
    async with open_channel(federation.address(DOMAIN), (), tls) as channel:
        token = (await Stub(channel).CreateJoinToken(request_for(NODE, max_uses=5))).secret
    await parent.enroll(token, "edge-1", new_tls_key())

    name = f"domains/{DOMAIN}/bindings/gail"
    await parent.stub.DeleteRoleBinding(access_pb2.DeleteRoleBindingRequest(name=name))

    assert await reason_of(parent.enroll(token, "edge-2", new_tls_key())) == "JOIN_TOKEN_REVOKED"
    [listed] = (await parent.stub.ListJoinTokens(enrollment_pb2.ListJoinTokensRequest())).tokens
    assert listed.state == enrollment_pb2.JOIN_TOKEN_STATE_REVOKED


async def test_a_token_for_a_mistyped_domain_is_not_found(parent: EnrollmentHarness) -> None:
    error = await expect_rpc_error(parent.stub.CreateJoinToken(request_for(NODE, "zone-l")))
    assert error.code == grpc.StatusCode.NOT_FOUND


async def test_a_certificate_that_was_issued_on_the_host_is_audited(tmp_path: Path) -> None:
    federation = create_enrollment_files(tmp_path)
    data_dir = load_config(federation.config_path(DOMAIN)).controller.data_dir
    data_dir.mkdir(parents=True, exist_ok=True)
    own = TrustFiles.in_directory(federation.certificates.leaf(DOMAIN, Kind.USER, "ida")).read()
    queue_for_audit(data_dir, own.leaf)
    async with serve_enrollment(federation) as parent:
        await until(lambda: not list(data_dir.glob("issued-user-*")), "the file gone")
        [entry] = parent.audited("certificate.issued")
    assert entry.details["fingerprint"] == fingerprint(own.leaf)


async def test_replica_tokens_require_rbac(parent: EnrollmentHarness) -> None:
    parent.replica.authorizer.enforced = False
    request = request_for(enrollment_pb2.ENROLLMENT_KIND_REPLICA, name="r2")
    error = await expect_rpc_error(parent.stub.CreateJoinToken(request))
    assert "replica tokens require RBAC" in error.message


async def test_user_gets_one_certificate_per_token(parent: EnrollmentHarness) -> None:
    token, key = await token_for(parent, USER, name="bob"), new_tls_key()

    def join(key: TlsKey) -> Any:
        request = join_pb2.JoinUserRequest(token=token.secret, request=new_csr(key))
        return parent.join.JoinUser(request)

    issued = (await join(key)).issued
    leaf = parse_der(issued.certificates[0])
    assert certificate_identity(leaf).principal == "user:bob"
    assert leaf.not_valid_after_utc - utc_now() > timedelta(days=6)
    assert (await join(key)).issued == issued
    assert await reason_of(join(new_tls_key())) == "JOIN_TOKEN_USED"
    assert len(parent.audited("certificate.enrolled")) == 1


async def test_token_admits_the_configured_number_of_machines(parent: EnrollmentHarness) -> None:
    token = await parent.token(max_uses=3)
    keys = {f"edge-{number}": new_tls_key() for number in range(5)}
    first = await parent.enroll(token, "edge-0", keys["edge-0"])
    assert await reason_of(parent.enroll(token, "edge-0", new_tls_key())) == "ENROLLMENT_NAME_TAKEN"
    [listed] = (await parent.stub.ListJoinTokens(enrollment_pb2.ListJoinTokensRequest())).tokens
    assert (listed.state, listed.use_count) == (enrollment_pb2.JOIN_TOKEN_STATE_OPEN, 1)

    calls = (parent.enroll(token, node, key) for node, key in keys.items())
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert sum(isinstance(outcome, grpc.RpcError) for outcome in outcomes) == 2
    assert outcomes[0] == first
    assert await parent.enroll(token, "edge-0", keys["edge-0"]) == first
    [listed] = (await parent.stub.ListJoinTokens(enrollment_pb2.ListJoinTokensRequest())).tokens
    assert (listed.state, listed.use_count) == (enrollment_pb2.JOIN_TOKEN_STATE_USED, 3)
