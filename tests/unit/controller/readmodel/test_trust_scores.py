"""Each kind of evidence lowers the trust score, in the twin and in the columns alike."""

import hashlib
from pathlib import Path
from typing import Any

import pytest

from controller.features.nodes.reads import build_full_node
from controller.fleet.enrollment import hardware
from controller.fleet.revocation.targets import revocation_subject
from controller.fleet.state_view import timestamp
from controller.fleet.supply.hardware import check_hardware, preserve_first_hardware
from controller.fleet.trust_score import TrustConcern, build_trust_message
from controller.readmodel.snapshot import ALL_ROWS, Snapshot
from federation.events import aspects
from souverix.formatting import enum_field_name
from souverix.trust.certificates import compute_certificate_key_hash, to_der
from souverix.v1 import node_pb2, observation_pb2, revocation_pb2, supply_chain_pb2
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import child_controller
from tests.unit.controller.auth.secured_calls import Region
from tests.unit.controller.readmodel.column_checks import Follower
from tests.unit.controller.readmodel.fleets import PartitionedFreshness
from tools.lab.swtpm import Manufacturer

REGION, ZONE = "region-a", "edge-zone-a1"
HOUR_MS = 3_600_000


class TrustHarness:
    """A node without any adverse evidence, as seen by its region."""

    def __init__(self, tree: CertificateTree) -> None:
        region = Region(tree)
        self.region = region.controller
        self.zone = child_controller(self.region, f"{ZONE}-control", ZONE)
        self.authority = tree.authorities[ZONE].certificate
        region.publish_ca(ZONE, self.authority)
        self.follower, self.now_ms = Follower(self.region), self.region.now_ms
        self.write(aspects.EXISTENCE, exists=True)
        self.write(aspects.PLACEMENT, domain=ZONE, epoch=1)
        self.write(aspects.NODE_SPEC, hardware={"serial": "S-1"})
        self.write(aspects.INVENTORY, hardware={"serial": "S-1"})
        self.write(aspects.ACTUAL_STATE)
        self.write(aspects.LINK_STATE, mode="CONNECTIVITY_MODE_LIVE")
        self.write(
            aspects.ATTESTATION,
            state="INTEGRITY_STATE_VERIFIED",
            last_verified_time=timestamp(self.now_ms),
            expire_time=timestamp(self.now_ms + 4 * HOUR_MS),
        )
        self.present(fingerprint="aa" * 32, serial_number="1f", renewed_from=[b"\xbb" * 32], began_s=100)
        assert self.trust() == (1.0, [])

    def write(self, aspect: Any, subject: str = "nodes/n1", /, **fields: Any) -> None:
        self.zone.submit(lambda p: p.write(ZONE, subject, aspect, aspect.message(**fields), principal="user:a"))
        self.region.receive_from(self.zone)

    def present(self, began_s: int, **fields: Any) -> None:
        issuer = {"issuer_domain": ZONE, "issuer_key": compute_certificate_key_hash(self.authority)}
        self.write(aspects.TRUST_CHAIN, lineage_start_time={"seconds": began_s}, **issuer, **fields)

    def revoke(self, domain: str, **kind: Any) -> None:
        spec = revocation_pb2.RevocationSpec(certificates=kind)
        subject = revocation_subject(spec.certificates)
        self.region.submit(lambda p: p.write(domain, subject, aspects.REVOCATION, spec, principal="user:a"))

    def trust(self, hours: int = 0, *, is_cut: bool = False) -> tuple[float, list[str]]:
        """Returns the score and its reasons after some hours. Twin and columns must agree."""
        self.follower.follow()
        self.follower.settle()
        state, now_ms = self.follower.state, self.now_ms + hours * HOUR_MS
        cut = {ZONE: self.now_ms} if is_cut else {}
        trust = build_full_node(state, "nodes/n1", PartitionedFreshness(state, now_ms, cut)).trust
        snapshot = Snapshot(self.follower.live.columns, now_ms, cut)
        assert snapshot.column("trust").item() == trust.trust_score
        assert snapshot.column("key_storage").item() == trust.key_storage
        self.bases = {step.name: enum_field_name(step, "basis") for step in trust.steps}
        assert build_trust_message(snapshot.trust_concerns(ALL_ROWS).item()).reasons == trust.reasons
        return trust.trust_score, [reason.reason for reason in trust.reasons]


@pytest.fixture
def scene(certificate_tree: CertificateTree) -> TrustHarness:
    return TrustHarness(certificate_tree)


@pytest.mark.parametrize(
    ("aspect", "fields", "score", "reason"),
    [
        (aspects.ATTESTATION, {"state": "INTEGRITY_STATE_FAILED"}, 0, "ATTESTATION_FAILED"),
        (aspects.LIFECYCLE, {"phase": "LIFECYCLE_PHASE_QUARANTINED"}, 0, "ISOLATED"),
        (aspects.RECONNECT_INCIDENT, {"kind": "INCIDENT_KIND_DUPLICATE_AGENT"}, 0.25, "AGENT_REJECTED"),
        (aspects.INVENTORY, {"hardware": {"serial": "S-2"}}, 0.25, "HARDWARE_MISMATCH"),
        (aspects.INVENTORY, {}, 0.75, "HARDWARE_UNKNOWN"),
        (aspects.INVENTORY, {"first_hardware": {"serial": "S-1"}}, 0.25, "SERIAL_VANISHED"),
        (
            aspects.ACTUAL_STATE,
            {"components": [{"name": "a"}, {"name": "b", "version": "1"}]},
            0.25,
            "SOFTWARE_UNVERIFIED",
        ),
        (
            aspects.ACTUAL_STATE,
            {"components": [{"name": "a", "health": "RUNTIME_HEALTH_UNKNOWN"}]},
            0.5,
            "SOFTWARE_UNKNOWN",
        ),
    ],
)
def test_one_concern_outweighs_all_positive_evidence(
    scene: TrustHarness, aspect: Any, fields: dict[str, Any], score: float, reason: str
) -> None:
    scene.write(aspect, **fields)
    assert scene.trust() == (score, [reason])


@pytest.mark.parametrize(
    "kind",
    [
        {"fingerprint": "aa" * 32},
        {"fingerprint": "bb" * 32},
        {"serial_number": "1f"},
        {"identity": {"principal": "node:n1", "issued_before": {"seconds": 200}}},
    ],
)
def test_revocation_applies_until_the_node_has_a_new_certificate(scene: TrustHarness, kind: dict[str, Any]) -> None:
    scene.revoke(REGION, **kind)
    assert scene.trust() == (1, []), "only the issuer's domain can revoke"
    scene.revoke(ZONE, **kind)
    assert scene.trust() == (0, ["CERTIFICATE_REVOKED"])
    scene.present(fingerprint="cc" * 32, serial_number="2f", began_s=200)
    assert scene.trust() == (1, [])


def test_withdrawn_ca_lowers_the_score_of_its_nodes(scene: TrustHarness) -> None:
    aspect = aspects.CERTIFICATE_AUTHORITY
    record = aspect.message(domain=ZONE, withdrawn=[{"certificate": to_der(scene.authority)}])
    scene.region.submit(lambda p: p.write(ZONE, f"domains/{ZONE}", aspect, record, principal="user:a"))
    assert scene.trust() == (0, ["AUTHORITY_REVOKED"])


def test_evidence_ages(scene: TrustHarness) -> None:
    assert scene.trust(2) == (1, [])
    assert scene.trust(3) == (0.75, ["ATTESTATION_OLD"])
    assert scene.trust(25) == (0.25, ["ATTESTATION_INVALID"])
    assert scene.trust(1, is_cut=True) == (0.75, ["NOT_CURRENT"])
    assert "UNHEARD" in scene.trust(25, is_cut=True)[1]


def test_a_node_cannot_replace_its_first_hardware() -> None:
    previous = None
    for serial in ("S-1", "", "S-2"):
        hardware = {"serial": serial}
        inventory = observation_pb2.Inventory(hardware=hardware, first_hardware=hardware)
        preserve_first_hardware(inventory, previous)
        previous = inventory
    check = check_hardware(node_pb2.NodeSpec(), inventory)
    assert check.state == supply_chain_pb2.HARDWARE_STATE_DIFFERENT
    assert [(difference.expected, difference.reported) for difference in check.differences] == [("S-1", "S-2")]


def test_the_documentation_has_the_same_table() -> None:
    page = (Path(__file__).parents[4] / "docs/reference/twins.md").read_text()
    assert "\n".join(f"| `{d.name}` | {d.limit:g} | {d.text} |" for d in TrustConcern) in page


def test_a_revoked_node_has_no_known_good_state(scene: TrustHarness) -> None:
    scene.write(aspects.ACTUAL_STATE, runtime={"health": "RUNTIME_HEALTH_OK"})
    state = scene.region.state
    freshness = PartitionedFreshness(state, scene.now_ms, {})
    assert build_full_node(state, "nodes/n1", freshness).HasField("last_known_good")
    scene.revoke(ZONE, serial_number="1f")
    assert not build_full_node(state, "nodes/n1", freshness).HasField("last_known_good")


def test_missing_serial_can_be_accepted_until_a_new_one_appears(scene: TrustHarness) -> None:
    scene.write(aspects.INVENTORY, first_hardware={"serial": "S-1"})
    assert scene.trust() == (0.25, ["SERIAL_VANISHED"])
    scene.write(aspects.NODE_SPEC, hardware={"serial": "none"})
    assert scene.trust() == (0.75, ["HARDWARE_UNKNOWN"])
    scene.write(aspects.INVENTORY, first_hardware={"serial": "S-1"}, hardware={"serial": "S-2"})
    assert scene.trust() == (0.25, ["HARDWARE_MISMATCH"])


KEY = "e" * 64
ENTRY = hardware.get_entry_subject(KEY)


def bind(scene: TrustHarness, log: str = "MATCHES", **fields: Any) -> None:
    """Binds the node to a TPM, which then quotes."""
    scene.write(aspects.TPM_BINDING, endorsement_key=KEY, attestation_key=b"first", **fields)
    scene.present(fingerprint="dd" * 32, certificates=[{"issuer": ZONE}], began_s=100)
    scene.write(
        aspects.ATTESTATION,
        state="INTEGRITY_STATE_VERIFIED",
        last_verified_time=timestamp(scene.now_ms),
        expire_time=timestamp(scene.now_ms + HOUR_MS),
        public_key=hashlib.sha256(b"first").digest(),
        tpm={"boot": {"log_state": f"BOOT_LOG_STATE_{log}"}},
    )


def test_allowlist_endorses_a_tpm_only_while_it_lists_this_node(scene: TrustHarness) -> None:
    scene.write(aspects.EXISTENCE, ENTRY, exists=True)
    scene.write(aspects.ENDORSEMENT_KEY, ENTRY, fingerprint=KEY, node="n1")
    assert scene.trust() == (0.75, ["KEYS_IN_FILES"])
    assert (scene.bases["keys"], scene.bases["boot"]) == ("SOFTWARE", "NONE")
    bind(scene, evidence="TPM_EVIDENCE_LISTED")
    assert scene.trust() == (1, [])
    assert list(scene.bases.values()) == ["DECLARED", *["HARDWARE"] * 5, "SOFTWARE"]
    for key, node in ((KEY, "n2"), (KEY[:-1] + "0", "n1")):
        scene.write(aspects.ENDORSEMENT_KEY, ENTRY, fingerprint=key, node=node)
        assert scene.trust() == (0.75, ["TPM_UNPROVED"])
        assert list(scene.bases.values()) == ["NONE", *["SOFTWARE"] * 6]


def test_manufacturer_is_trusted_by_root_certificate_and_not_by_name(scene: TrustHarness) -> None:
    manufacturer = Manufacturer()
    bind(scene, manufacturer="acme", manufacturer_root=hashlib.sha256(to_der(manufacturer.root)).hexdigest())
    for exists, trusted, score in ((True, manufacturer, 1), (False, manufacturer, 0.75), (True, Manufacturer(), 0.75)):
        scene.write(aspects.EXISTENCE, "tpm-manufacturers/acme", exists=exists)
        scene.write(aspects.TPM_MANUFACTURER, "tpm-manufacturers/acme", certificates=trusted.root_pem)
        assert scene.trust()[0] == score
        assert ("HARDWARE" in scene.bases.values()) == (score == 1)


def test_only_a_matching_boot_log_for_the_current_key_verifies_boot(scene: TrustHarness) -> None:
    bind(scene, "CHANGED", approve_principal="user:a")
    assert (scene.trust(), scene.bases["boot"]) == ((0.25, ["BOOT_LOG_CHANGED"]), "FAILED")
    bind(scene, "MISSING", approve_principal="user:a")
    assert (scene.trust(), scene.bases["boot"]) == ((0.9, ["BOOT_UNPROVED"]), "NONE")
    for log in ("PARTIAL", "MATCHES"):
        bind(scene, log, approve_principal="user:a")
        assert (scene.trust(), scene.bases["boot"]) == ((1, []), "HARDWARE")
    cleared = {"attestation_key": b"second", "time": timestamp(scene.now_ms)}
    scene.write(aspects.TPM_BINDING, endorsement_key=KEY, approve_principal="user:a", **cleared)
    assert scene.trust() == (0.9, ["BOOT_UNPROVED"])
    assert (scene.bases["certificate"], scene.bases["boot"]) == ("NONE", "NONE")
