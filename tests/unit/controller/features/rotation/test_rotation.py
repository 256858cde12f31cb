"""Tests intermediate and root CA rotation on three running controllers, without changing their configured files."""

from asyncio import to_thread
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from controller.features.rotation.reconciler import SPARE_KEY_PREFIX
from controller.fleet.trust import read_domain_trust
from controller.install.join import verify_grant
from controller.install.replica import check_origin
from controller.pki.ca_files import find_ca_mismatches
from controller.pki.signing import Ed25519Signer
from souverix.agent.v1 import join_pb2
from souverix.client import ApiError
from souverix.formats.backup.layout import TRUST_BUNDLE
from souverix.join.child import parse_grant, request_child_grant
from souverix.join.errors import JoinRejected
from souverix.join.listener import PinnedRoots
from souverix.join.token import read_token_options
from souverix.node.link.joining import enroll, recover
from souverix.trust.ca import new_csr
from souverix.trust.certificates import compute_certificate_key_hash, fingerprint
from souverix.trust.files import Credentials, add_roots, write_identity
from souverix.trust.identity import Kind
from souverix.trust.keys import SigningKey, new_tls_key, to_pem
from souverix.v1 import access_pb2, enrollment_pb2, options_pb2, rotation_pb2
from souverix.v1.rotation_pb2 import ROTATION_STEP_ROLL_BACK as ROLL_BACK
from souverix.v1.rotation_pb2 import STRAGGLER_STATE_MANUAL as MANUAL
from souverix.v1.rotation_pb2 import STRAGGLER_STATE_OFFLINE as OFFLINE
from souverix.v1.rotation_pb2 import STRAGGLER_STATE_UNKNOWN as UNKNOWN
from souverix.v1.rotation_pb2 import AdvanceRotationRequest, StartRotationRequest
from tests.support.clock import Clock
from tests.unit.controller.features.rotation.rotation_tree import (
    REGION,
    ROOT,
    WHO_AM_I,
    ZONE,
    RotationTree,
    expect_api_error,
    recover_credentials,
    run_rotation_tree,
)
from tools.lab.rotation import FINISH, SWITCH, Operator
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

WITHDRAWN = "CERTIFICATE_AUTHORITY_WITHDRAWN"


@pytest.fixture
async def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RotationTree]:
    async with run_rotation_tree(tmp_path, monkeypatch) as running:
        yield running


def keys_above(credentials: Credentials) -> list[bytes]:
    return [compute_certificate_key_hash(certificate) for certificate in credentials.ca_chain]


async def wait_until_rejected(person: Operator, at: str) -> None:
    def is_refused() -> bool:
        try:
            person.call(WHO_AM_I, at)
        except ApiError as error:
            return error.reason == WITHDRAWN
        return False

    await until(lambda: to_thread(is_refused), f"the old certificate refused at {at}")


async def test_parent_and_child_rotate_concurrently_and_the_old_ca_is_rejected_everywhere(tree: RotationTree) -> None:
    operator, before = tree.operator, keys_above(tree.credentials(ZONE))
    thief = Operator(tree.federation, ROOT, "never-seen")
    for domain in (REGION, ROOT):
        await to_thread(operator.start, domain)
    for domain in (ROOT, REGION):
        await to_thread(operator.advance, domain, SWITCH)
    for domain in (REGION, ROOT):
        await to_thread(operator.advance, domain, FINISH)
    zone, region, top, root = keys_above(tree.credentials(ZONE))
    assert (zone, root) == (before[0], before[3])
    assert not {region, top} & set(before)
    for domain in (ROOT, REGION, ZONE):
        await wait_until_rejected(thief, domain)
        await to_thread(operator.call, WHO_AM_I, domain)
    await tree.until_stragglers(ROOT, {})
    for host in tree.hosts.values():
        assert not list(find_ca_mismatches(host.config, host.replica.state))
    entries = tree.hosts[REGION].replica.keys.store.shared.entries
    assert len([name for name in entries if name.startswith(SPARE_KEY_PREFIX)]) == 1


async def test_a_restart_in_each_phase_loses_nothing(tree: RotationTree) -> None:
    async def restart() -> None:
        for domain in (ZONE, REGION):
            await tree.stop(domain)
        for domain in (REGION, ZONE):
            await tree.start(domain)

    local, before = Operator(tree.federation, REGION), keys_above(tree.credentials(ZONE))
    await to_thread(local.start, ZONE)
    await restart()
    await to_thread(local.advance, ZONE, SWITCH)
    await restart()
    await to_thread(local.advance, ZONE, FINISH)
    await restart()
    await until(lambda: tree.hosts[ZONE].links.parent, "the link by the new authority")
    assert keys_above(tree.credentials(ZONE))[0] != before[0]


async def test_status_shows_a_disconnected_zone_as_unknown_and_lists_agents_that_cannot_rotate(
    tree: RotationTree,
) -> None:
    operator = tree.operator
    away, agent_key = await tree.add_node(REGION, "away")
    await tree.add_node(REGION, "earlier", follows=False)
    token = enrollment_pb2.CreateJoinTokenRequest(domain=REGION)
    token.spec.kind = enrollment_pb2.ENROLLMENT_KIND_NODE
    early = await to_thread(operator.call, token, REGION)
    token.spec.kind, token.spec.name = enrollment_pb2.ENROLLMENT_KIND_CONTROLLER, "new-zone"
    for_child = read_token_options((await to_thread(operator.call, token, REGION)).full_token, None)
    await tree.stop(ZONE)
    await to_thread(operator.start_root)
    await to_thread(operator.follow)
    nodes = {"node:away": OFFLINE, "node:earlier": MANUAL}
    await tree.until_stragglers(ROOT, {f"controller:{ZONE}-control": UNKNOWN, **nodes})
    switch = AdvanceRotationRequest(domain=ROOT, step=SWITCH, skip_offline=True)
    assert (await expect_api_error(operator.call, switch)).reason == "ROTATION_NOT_READY"

    await tree.start(ZONE)
    await tree.until_stragglers(ROOT, nodes)
    await to_thread(operator.advance, ROOT, SWITCH, force=True)
    await until(lambda: operator.root.certificate in tree.credentials(ROOT).ca_chain, "the switch")
    await to_thread(operator.follow)
    await tree.until_stragglers(ROOT, nodes)
    await to_thread(operator.advance, ROOT, FINISH, force=True)
    only = (operator.root.certificate,)
    for domain in (ROOT, REGION, ZONE):
        await until(lambda d=domain: tree.credentials(d).roots == only, "the old root gone")
    audits = [item.write.body() for item in tree.hosts[ROOT].replica.state.audits]
    assert any("node:earlier" in entry.details["left_behind"] for entry in audits)

    assert (await recover_credentials(tree, away, agent_key)).roots == only
    addresses, pinned = [tree.federation.enrollment_address(REGION)], early.root_fingerprint
    secret = ".".join(early.secret.split(".")[:3])
    issued = await enroll(addresses, PinnedRoots(fingerprint=pinned), secret, "new", new_tls_key())
    assert getattr(issued, "roots", None) == only
    key = new_tls_key()
    request = join_pb2.JoinControllerRequest(
        token=for_child.secret, request=new_csr(key), signing_key=Ed25519Signer.generate().public_key
    )
    assert verify_grant(parse_grant(await request_child_grant(for_child, request, 0)), for_child, key)[1] == only
    # So does a replica that joins by files.
    region = tree.hosts[REGION]
    assert region.issuer is not None
    assert region.authenticator is not None
    bundle = region.authenticator.trust_bundle()
    assert bundle is not None
    check_origin(region.issuer.current_ca(), {TRUST_BUNDLE: bundle.SerializeToString()}, for_child)
    with pytest.raises(JoinRejected):
        check_origin(region.issuer.current_ca(), {}, for_child)


async def test_switch_waits_for_a_zone_that_disconnected_before_signing(tree: RotationTree) -> None:
    await to_thread(tree.operator.call, StartRotationRequest(domain=ROOT))
    await tree.until_stragglers(ROOT, {f"ca:{ROOT}": MANUAL})
    await tree.stop(ZONE)
    await to_thread(tree.operator.sign, ROOT)
    await until(lambda: tree.lists_only(ROOT, f"controller:{ZONE}-control"), "the zone alone")
    error = await expect_api_error(tree.operator.call, AdvanceRotationRequest(domain=ROOT, step=SWITCH))
    assert error.reason == "ROTATION_NOT_READY"
    assert f"controller:{ZONE}-control in {ZONE};" in error.message


async def test_node_that_missed_two_rotations_recovers_only_with_its_pinned_key(tree: RotationTree) -> None:
    own, agent_key = await tree.add_node(ZONE, "away")
    for _ in range(2):
        await to_thread(tree.operator.start, ZONE)
        await to_thread(tree.operator.advance, ZONE, SWITCH)
        await to_thread(tree.operator.advance, ZONE, FINISH, skip_offline=True)
    for key in (None, SigningKey.generate()):
        with pytest.raises(JoinRejected, match="RECOVERY_NEEDS_PINNED_KEY"):
            await recover_credentials(tree, own, key)
    returned = await recover_credentials(tree, own, agent_key)
    assert returned.ca_chain == tree.credentials(ZONE).ca_chain


async def test_rollback_waits_for_clients_that_already_switched(tree: RotationTree) -> None:
    operator = tree.operator = Operator(tree.federation, REGION)
    bob = Operator(tree.federation, ZONE)
    before = keys_above(tree.credentials(ZONE))
    await to_thread(bob.follow)
    await to_thread(operator.start, ZONE)
    await to_thread(operator.advance, ZONE, SWITCH)
    await tree.until_stragglers(ZONE, {"user:operator": MANUAL})
    await to_thread(bob.follow)
    await tree.until_stragglers(ZONE, {})
    await to_thread(operator.call, AdvanceRotationRequest(domain=ZONE, step=ROLL_BACK))
    await tree.until_stragglers(ZONE, {"user:operator": MANUAL})
    await to_thread(operator.advance, ZONE, FINISH, bob.follow)
    assert keys_above(tree.credentials(ZONE)) == before
    await to_thread(bob.call, WHO_AM_I)
    assert len((await to_thread(operator.status, ZONE)).withdrawn) == 1


async def test_zone_permissions_allow_viewing_its_rotation_but_not_changing_any(tree: RotationTree) -> None:
    binding = access_pb2.CreateRoleBindingRequest(domain=ZONE, binding_id="bob", durable_at=ROOT)
    binding.spec.role = options_pb2.ROLE_DOMAIN_ADMIN
    binding.spec.members.append("user:bob")
    await to_thread(tree.operator.call, binding, ZONE)
    bob = Operator(tree.federation, ZONE, "bob")
    assert (await to_thread(bob.status, ZONE)).certificates
    for at, user in ((ZONE, bob), (ROOT, Operator(tree.federation, ROOT, "bob"))):
        for request in (
            StartRotationRequest(domain=ZONE),
            AdvanceRotationRequest(domain=ZONE, step=ROLL_BACK),
            rotation_pb2.GetRotationRequest(domain=REGION),
        ):
            assert (await expect_api_error(user.call, request, at)).reason == "ACCESS_DENIED"


async def test_compromised_ca_is_no_longer_trusted(tree: RotationTree, clock: Clock) -> None:
    operator = tree.operator = Operator(tree.federation, REGION)
    since = StartRotationRequest().compromise_time
    honest, honest_key = await tree.add_node(ZONE, "honest")
    await clock.advance(seconds=1)
    since.GetCurrentTime()
    await clock.advance(seconds=1)
    planted, planted_key = await tree.add_node(ZONE, "planted")
    thief = Operator(tree.federation, ZONE)
    token = enrollment_pb2.CreateJoinTokenRequest(domain=ZONE)
    token.spec.kind = enrollment_pb2.ENROLLMENT_KIND_NODE
    made = await to_thread(thief.call, token)

    await to_thread(operator.start, ZONE, compromise_time=since)
    for domain in (ZONE, REGION):
        await wait_until_rejected(thief, domain)
    back = AdvanceRotationRequest(domain=ZONE, step=ROLL_BACK)
    assert "cannot roll back" in (await expect_api_error(operator.call, back)).message
    await to_thread(operator.advance, ZONE, SWITCH)
    await tree.until_stragglers(ZONE, {"node:honest": OFFLINE, "node:planted": MANUAL, "user:operator": MANUAL})
    await to_thread(thief.follow)
    await wait_until_rejected(thief, ZONE)
    await to_thread(operator.advance, ZONE, FINISH)

    with pytest.raises(JoinRejected, match="pinned after the CA was compromised"):
        await recover_credentials(tree, planted, planted_key)
    key, stolen = new_tls_key(), tree.federation.certificates.issuer(ZONE)
    relay = stolen.issue(key.public_key(), Kind.RELAY, "honest", datetime.now(UTC))
    with pytest.raises(JoinRejected, match="not pinned for relay:honest"):
        await recover_credentials(tree, Credentials(key, (relay, *stolen.intermediates), honest.roots), honest_key)
    addresses, pinned = [tree.federation.enrollment_address(ZONE)], PinnedRoots(roots=honest.roots)
    with pytest.raises(JoinRejected, match="JOIN_TOKEN_REVOKED"):
        await enroll(addresses, pinned, ".".join(made.secret.split(".")[:3]), "n9", new_tls_key())
    await recover_credentials(tree, honest, honest_key)


async def test_attacker_cannot_regain_access_through_a_previously_replaced_ca(tree: RotationTree, clock: Clock) -> None:
    operator = tree.operator = Operator(tree.federation, REGION)
    since = StartRotationRequest().compromise_time
    honest, honest_key = await tree.add_node(ZONE, "honest")
    await clock.advance(seconds=1)
    since.GetCurrentTime()
    await clock.advance(seconds=1)
    planted, planted_key = await tree.add_node(ZONE, "planted")
    await to_thread(operator.start, ZONE)
    await to_thread(operator.advance, ZONE, SWITCH)
    await to_thread(operator.advance, ZONE, FINISH, force=True)

    await to_thread(operator.start, ZONE, compromise_time=since)
    await to_thread(operator.advance, ZONE, SWITCH)
    await tree.until_stragglers(ZONE, {"node:honest": OFFLINE, "node:planted": MANUAL})
    with pytest.raises(JoinRejected, match="pinned after the CA was compromised"):
        await recover_credentials(tree, planted, planted_key)
    await recover_credentials(tree, honest, honest_key)


async def test_compromised_root_is_replaced_without_a_rotation(tree: RotationTree, clock: Clock) -> None:
    operator, since = tree.operator, StartRotationRequest().compromise_time
    own, agent_key = await tree.add_node(ZONE, "n1")
    thief, key = Operator(tree.federation, ROOT, "mallory"), new_tls_key()
    forged = operator.root.issue(key.public_key(), Kind.USER, "operator", datetime.now(UTC))
    write_identity(thief.directory, to_pem(key), [forged])
    await clock.advance(seconds=1)
    since.GetCurrentTime()
    await clock.advance(seconds=1)
    start = StartRotationRequest(domain=ROOT, compromise_time=since)
    assert (await expect_api_error(operator.call, start)).reason == "ROTATION_LOCKS_CALLER_OUT"

    await to_thread(operator.start_root, compromise_time=since)
    await wait_until_rejected(thief, ZONE)
    add_roots(operator.directory, [operator.root.certificate])
    await to_thread(operator.advance, ROOT, SWITCH)
    await to_thread(operator.advance, ROOT, FINISH)
    with pytest.raises(JoinRejected, match="failed to verify the certificate"):
        await recover_credentials(tree, own, agent_key)
    trust = read_domain_trust(tree.hosts[ROOT].replica.state, ROOT)
    assert trust is not None
    addresses, pin = [tree.federation.enrollment_address(ZONE)], fingerprint(trust.roots[0])
    issued = await recover(addresses, own, new_tls_key(), agent_key.sign, pin)
    assert issued.roots == (operator.root.certificate,)
