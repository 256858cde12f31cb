"""Which revocations and key resets reject a queued command, and which cancellations cover a node."""

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any
from unittest.mock import Mock

import pytest
from cryptography import x509

from controller.auth.identities import ClientIdentity
from controller.fleet.commands.cancellations import read_cancellations
from controller.fleet.commands.issuing import build_command_records
from controller.fleet.commands.messages import command_from_record
from controller.fleet.commands.rejections import AGENT_KEY_REPLACED, ISSUER_REVOKED, Rejections, read_key_resets
from controller.fleet.revocation.targets import CertificateRef, revocation_subject
from controller.fleet.trust import DomainTrust, WithdrawnCa
from federation.events.aspects import AGENT_KEY, COMMAND_CANCEL, REVOCATION
from souverix.internal.v1.records_pb2 import CertificateAuthority, CommandRecord
from souverix.trust.identity import Identity
from souverix.trust.lineage import MAX_RENEWED_FROM, Lineage
from souverix.v1 import command_pb2, reconnect_pb2, revocation_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller

LEAF, CA, PREDECESSOR, OTHER = (digit * 64 for digit in "abcd")
SERIAL = "abc"  # An odd number of digits.
START = datetime(2020, 1, 1, tzinfo=UTC)
ALICE = ClientIdentity(
    Identity.parse("spiffe://example/zone/user/alice"),
    LEAF,
    b"",
    START,
    START,
    (CertificateRef("zone", LEAF, SERIAL), CertificateRef(ROOT, CA, "1")),
    Lineage(START, START, (bytes.fromhex(PREDECESSOR),)),
    issuer_key=b"key",
)


@pytest.fixture
def root() -> MemoryController:
    root = root_controller()
    root.declare("zone", ROOT)
    return root


def find_rejection(root: MemoryController, **fields: Any) -> str:
    return Rejections(root.state).find(command_from_record("zone", CommandRecord(**fields), 0), "n1")


def identity(principal: str, cutoff_s: int) -> dict[str, Any]:
    return {"identity": {"principal": principal, "issued_before": {"seconds": ALICE.lineage_start_s + cutoff_s}}}


@pytest.mark.parametrize(
    ("domain", "certificates", "reason"),
    [
        ("zone", {"fingerprint": LEAF}, ISSUER_REVOKED),
        ("zone", {"serial_number": SERIAL}, ISSUER_REVOKED),
        ("zone", {"fingerprint": PREDECESSOR}, ISSUER_REVOKED),
        (ROOT, {"fingerprint": CA}, ISSUER_REVOKED),
        ("zone", identity("user:alice", 1), ISSUER_REVOKED),
        ("zone", identity("user:alice", 0), ""),  # She was enrolled again after the revocation.
        ("zone", identity("user:bob", 1), ""),
        (ROOT, identity("user:alice", 1), ""),
        ("zone", {"fingerprint": OTHER}, ""),
    ],
)
def test_a_revocation_that_covers_the_issuer_counts_even_after_it_expires(
    root: MemoryController, domain: str, certificates: Any, reason: str
) -> None:
    certificate = ALICE.to_issuer_certificate()
    assert not find_rejection(root, issuer_certificate=certificate), "expiry alone changes nothing"
    spec = revocation_pb2.RevocationSpec(certificates=certificates, expire_time={"seconds": 1})
    root.submit(lambda p: p.write(domain, revocation_subject(spec.certificates), REVOCATION, spec, principal="user:a"))

    assert find_rejection(root, issuer_certificate=certificate) == reason
    assert not find_rejection(root), "a command without a certificate has nothing to revoke"


@pytest.mark.parametrize(("compromised_ms", "reason"), [(None, ""), (1, ISSUER_REVOKED)])
def test_a_withdrawn_ca_counts_only_if_it_was_compromised(
    root: MemoryController, monkeypatch: pytest.MonkeyPatch, compromised_ms: int | None, reason: str
) -> None:
    certificate = Mock(x509.Certificate)
    trust = DomainTrust(CertificateAuthority(), (), (), {b"key": WithdrawnCa(certificate, 2, compromised_ms)})
    monkeypatch.setattr("controller.fleet.revocation.issuers.read_domain_trust", lambda *_: trust)
    assert find_rejection(root, issuer_certificate=ALICE.to_issuer_certificate()) == reason


def test_only_a_reset_that_the_issuer_did_not_know_rejects_a_command(root: MemoryController) -> None:
    def write_key(**fields: Any) -> None:
        key = reconnect_pb2.AgentKey(public_key=b"k", **fields)
        root.submit(lambda p: p.write("zone", "nodes/n1", AGENT_KEY, key, principal="controller:c"))

    def read_resets(before_ms: int | None = None) -> dict[str, int]:
        return read_key_resets(root.state, "zone", ["n1"], before_ms)

    unenrolled = read_resets()
    write_key()
    assert not find_rejection(root, agent_key_resets=unenrolled)
    write_key(reset_time={"seconds": 5})
    after_first_reset = read_resets()
    assert find_rejection(root, agent_key_resets=unenrolled) == AGENT_KEY_REPLACED
    assert not find_rejection(root, agent_key_resets=after_first_reset)
    assert find_rejection(root, agent_key_resets=read_resets(before_ms=5000)) == AGENT_KEY_REPLACED
    assert not find_rejection(root, agent_key_resets=read_resets(before_ms=5001))
    write_key(reset_time={"seconds": 1})  # The clock does not matter.
    assert find_rejection(root, agent_key_resets=after_first_reset) == AGENT_KEY_REPLACED


def test_a_long_lineage_does_not_keep_a_command_from_a_thousand_domains() -> None:
    predecessors = tuple(bytes([number]) * 32 for number in range(MAX_RENEWED_FROM))
    issuer = replace(ALICE, issued_chain=ALICE.issued_chain[:1], lineage=Lineage(START, START, predecessors))
    request = command_pb2.IssueCommandRequest(action={"ping": {}})
    for domain_count, expected in ((10, predecessors), (1000, predecessors[-1:])):
        targets = {f"zone-{zone}": tuple(f"z{zone}-node-{n}" for n in range(10)) for zone in range(domain_count)}
        certificate = issuer.to_issuer_certificate()
        records = build_command_records(request, "c" * 32, targets, "global-control", 1, certificate=certificate)
        assert tuple(records["zone-0"].issuer_certificate.renewed_from) == expected


def test_concurrent_cancellations_all_apply() -> None:
    root = root_controller()
    zone = child_controller(root, "zone-control", "zone")

    def cancel(at: MemoryController, node: str) -> None:
        request = read_cancellations(at.state, "zone", "commands/c").build_request("c", "", node)
        at.submit(lambda p: p.write("zone", "commands/c", COMMAND_CANCEL, request, principal="user:a"))

    def list_cancelled() -> list[str]:
        zone.receive_from(root)
        root.receive_from(zone)
        return list(filter(read_cancellations(zone.state, "zone", "commands/c").covers, ("n1", "n2", "n3", "n4", "n5")))

    cancel(root, "n1")
    cancel(zone, "n2")
    assert list_cancelled() == ["n1", "n2"]
    cancel(root, "n3")
    assert list_cancelled() == ["n1", "n2", "n3"]
    cancel(root, "")
    cancel(zone, "n4")
    assert list_cancelled() == ["n1", "n2", "n3", "n4", "n5"]
