"""Tests that every write RPC is audited with principal, action, resource, changes, reason and origin."""

import hashlib
import json
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from securesystemslib.signer._crypto_signer import CryptoSigner

from controller.app import FEATURES
from controller.features.enrollment import renewal
from controller.pki.signing import Ed25519Signer
from controller.scheduling.steady_clock import utc_now
from federation.events.aspects import AGENT_KEY, ATTESTATION, POLICY
from federation.events.chain import chain_start, extend_chain, sign_chain
from federation.events.codec import stream_to_message
from federation.events.identifiers import Key, Lane, Origin, StreamId
from federation.rules.root_key_rotation import sign_rotation
from federation.writes import moves
from souverix.internal.v1 import event_pb2
from souverix.trust.ca import new_csr, verify_csr
from souverix.trust.certificates import parse_der, to_der
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from souverix.trust.renewal import sign
from souverix.v1 import audit_pb2
from tests.support.builders.advisories import read_case
from tests.support.builders.components import app
from tests.unit.controller.enrollment_harness import create_enrollment_files, serve_enrollment
from tests.unit.controller.features.advisories.vex.signing import exemption_spec, signed_vex
from tests.unit.controller.features.audit.auditor import METHODS, READS, REPLICA_METHODS, Auditor
from tests.unit.controller.features.moves.moving_zone import MOVE, move_zone, wait_until_in_sync
from tests.unit.controller.features.supply.signers import signed_envelope, slsa_provenance
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import run_controller_tree
from tests.unit.controller.unlinked_federation import UnlinkedFederation, run_unlinked_federation
from tools.lab.swtpm import Manufacturer
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

#: Their side effects change no resource: they wake the controller's own work, or record the caller's trust bundle.
UNAUDITED = ("SyncNow", "RequestSecretKey", "GetTrustBundle")
#: They change nothing either. The tests of tunnels check their entries.
TUNNELS = ("ReadLogs", "ForwardPort")
WRITES = METHODS.keys() - {*READS, *UNAUDITED, *TUNNELS}

MOVE_METHODS = {"StartMove", "CancelMove", "CloseMove"}
CERTIFICATE_METHODS = {
    name for name in WRITES if name.endswith(("JoinToken", "Enrollment", "Rotation", "Certificate", "Backup"))
}

DIGEST = f"sha256:{hashlib.sha256(b'x').hexdigest()}"


async def write_nodes(check: Auditor, root: Controller) -> None:
    n1 = {"name": "nodes/n1"}
    await check("CreateNode", "create", "region:  -> eu", node_id="n1", spec={"region": "eu"})
    await check("BatchCreateNodes", "create", "exists:  -> true", items=[{"node_id": "n2"}, {"node_id": "n3"}])
    first, second = ({"node": {**n1, "desired_state": {"components": app(v)}}} for v in "12")
    await check("UpdateNode", "update", "target_version:  -> 1", **first)
    await check("BatchUpdateNodes", "update", "target_version: 1 -> 2", items=[second])
    tomorrow = utc_now() + timedelta(days=1)
    await check(
        "WaiveDrift",
        "waive",
        "-> components.app.target_version",
        **n1,
        field="components.app.target_version",
        any_value=True,
        expire_time=tomorrow,
    )
    await check("RevokeDriftWaiver", "revoke-waiver", "version -> ", **n1, field="components.app.target_version")
    issued = await check("IssueCommand", "issue", "action.ping", targets={"nodes": ["n1"]}, action={"ping": {}})
    await check("CancelCommand", "cancel", "command_cancel", name=issued.command.name)
    await check("AttestNode", "attest", "attestation_trigger", **n1)
    measured = ATTESTATION.message(measurements_digest=DIGEST, public_key=bytes(32))
    await root.write(Key("global", "nodes/n1", ATTESTATION), measured)
    await check("AcceptMeasurements", "accept", "attestation_baseline", **n1, measurements_digest=DIGEST)
    await root.write(Key("global", "nodes/n1", AGENT_KEY), AGENT_KEY.message(public_key=bytes(32), key_id="k1"))
    await check("ResetAgentKey", "reset-key", "key_id: k1 -> ", **n1)
    await check(
        "TransitionNode",
        "quarantine",
        "-> QUARANTINED",
        name="nodes/n2",
        transition="LIFECYCLE_TRANSITION_QUARANTINE",
        exit_condition="seen",
    )
    await root.clock.advance(seconds=5)
    item = (await check.call("ListAttentionItems")).items[0]
    await check(
        "MarkAttentionItem", "acknowledge", "-> ACKNOWLEDGED", name=item.name, state="ATTENTION_STATE_ACKNOWLEDGED"
    )
    await check(
        "TransitionNode",
        "release",
        "QUARANTINED -> ",
        name="nodes/n2",
        transition="LIFECYCLE_TRANSITION_RELEASE_FROM_QUARANTINE",
    )
    await check("CreateDomain", "create", "parent:  -> global", domain_id="d", spec={"parent": "global"})
    await check("MoveNode", "move", "domain: global -> d", name="nodes/n3", domain="d")
    await check("DeleteNode", "delete", "exists: true -> ", name="nodes/n3")
    await check(
        "UpdateDomain",
        "update",
        "tags:  -> t",
        domain={"name": "domains/d", "spec": {"tags": ["t"]}},
        update_mask={"paths": ["spec.tags"]},
    )
    await check("DeleteDomain", "delete", "exists: true -> ", name="domains/d")


async def write_resources(check: Auditor, builder: CryptoSigner) -> None:
    envelope = signed_envelope(builder, slsa_provenance())
    kinds: tuple[tuple[str, str, str, dict[str, Any]], ...] = (
        ("Policy", "policies", "v1", {"version": "v1", "components": app("7.1"), "strategy": {"max_unavailable": 1}}),
        ("RoleBinding", "bindings", "user:bob", {"role": "ROLE_VIEWER", "members": ["user:bob"]}),
        ("Relationship", "relationships", "n2", {"from_node": "n1", "to_node": "n2", "type": 1}),
        ("Artifact", "artifacts", "web", {"kind": 1, "component": "web", "version": "1", "digest": DIGEST}),
    )
    for kind, collection, value, spec in kinds:
        field, name = kind.lower().removeprefix("role"), f"domains/global/{collection}/x"
        create, delete = ("grant", "revoke") if field == "binding" else ("create", "delete")
        await check(f"Create{kind}", create, f"-> {value}", domain="global", spec=spec, **{f"{field}_id": "x"})
        labeled = {field: {"name": name, "spec": {"labels": {"a": "b"}}}}
        await check(f"Update{kind}", "update", "labels.a:  -> b", update_mask={"paths": ["spec.labels"]}, **labeled)
        if kind == "Artifact":
            await check("AttachEnvelope", "attach", "envelopes[0]", name=name, envelope=envelope)
        controls = {"PAUSE": "stops[0]", "RESUME": "resumes:  -> 1", "ABORT": "abort"}
        for action, change in controls.items() if kind == "Policy" else ():
            await check("ControlRollout", action.lower(), change, name=name, action=f"ROLLOUT_ACTION_{action}")
        await check(f"Delete{kind}", delete, f"{value} ->", name=name)
    job = {"action": {"ping": {}}, "node_filter": "tags:lab"}
    await check("CreateJob", "create", "-> tags:lab", domain="global", job_id="x", spec=job)
    await check("DeleteJob", "delete", "tags:lab ->", name="domains/global/jobs/x")
    document = signed_vex(read_case("cyclonedx-vex"))
    await check("CreateVexDocument", "create", "content:  -> (", domain="global", document_id="x", spec=document)
    await check("DeleteVexDocument", "delete", "content: (", name="domains/global/vex-documents/x")
    await check(
        "CreateExemption", "create", "-> lookups are off", domain="global", exemption_id="x", spec=exemption_spec()
    )
    name = "domains/global/exemptions/x"
    await check("UpdateExemption", "update", "-> later", exemption={"name": name, "spec": {"component": "later"}})
    await check("DeleteExemption", "delete", "later ->", name=name)
    entries = [{"fingerprint": "a" * 64, "node": "boxed"}]
    await check("ImportEndorsementKeys", "import", "-> boxed", domain="global", entries=entries)
    name = f"domains/global/endorsement-keys/{'a' * 20}"
    await check("DeleteEndorsementKey", "delete", "boxed ->", name=name)
    first, second = ({"certificates": Manufacturer().root_pem.decode()} for _ in range(2))
    await check("CreateTpmManufacturer", "create", "certificates", domain="global", manufacturer_id="m", spec=first)
    name = "domains/global/tpm-manufacturers/m"
    await check("UpdateTpmManufacturer", "update", "certificates", manufacturer={"name": name, "spec": second})
    await check("DeleteTpmManufacturer", "delete", "certificates", name=name)
    policy = {"name": "domains/global/supply-policy", "spec": {"min_slsa_build_level": 2}}
    await check("UpdateSupplyPolicy", "update", "level:  -> 2", policy=policy)
    policy = {"name": "domains/global/attestation-policy", "spec": {"pinned_registers": ["program"]}}
    await check("UpdateAttestationPolicy", "update", "-> program", policy=policy)
    sbom = json.dumps({"bomFormat": "CycloneDX", "specVersion": "1.5", "components": []})
    await check("UploadSbom", "upload", "-> global", data=sbom.encode())
    await check("UploadEnvelope", "upload", "-> global", data=envelope.document)
    await check("UploadPayload", "upload", "-> global", digest=DIGEST, size_bytes=1, data=b"x")
    await check("ImportAdvisories", "import", "-> 1 advisories", data=read_case("osv-pypi-unsorted"))
    await check("DeletePayload", "delete", "true ->", digest=DIGEST)


async def write_federation(check: Auditor, root: Controller, federation: UnlinkedFederation) -> None:
    zone = await federation.start_below(root, "z-control", "z", master=root.name)

    await root.create_policy("z", "p")
    await zone.write(Key("z", "policies/p", POLICY), POLICY.message(version="v2"), unconfirmed=True)
    at_zone = Auditor(zone.stub)
    pieces = await at_zone("ExportBundle", "export", "", audience=root.name)
    check.checked |= at_zone.checked
    await check("ImportBundle", "import", "", data=b"".join(piece.data for piece in pieces))
    await until(lambda: root.audited("conflict.recorded"), "the conflict")
    [recorded] = root.audited("conflict.recorded")
    assert recorded.origin == audit_pb2.AUDIT_ORIGIN_CONFLICT
    assert [(change.old_value, change.new_value) for change in recorded.changes] == [("v2", "v1")]
    [conflict] = (await check.call("ListConflicts")).conflicts
    lost = zone.state.siblings(Key("z", "policies/p", POLICY))[0]
    await check(
        "RestoreConflictValue", "restore", "v1 -> v2", name=conflict.name, controller=zone.name, sequence=lost.sequence
    )

    await root.create_policy("z", "q")
    await zone.write(Key("z", "policies/q", POLICY), POLICY.message(priority=7), unconfirmed=True)
    await root.receive_from(zone)
    await until(lambda: len(root.audited("conflict.recorded")) == 2, "the second conflict")
    [conflict] = (await check.call("ListConflicts", states=["CONFLICT_STATE_OPEN"])).conflicts
    await check("MergeConflict", "merge", "-> 7", name=conflict.name)

    stream, key = StreamId("z", Origin(zone.name, "1"), Lane.TELEMETRY), Ed25519Signer.generate()
    events = [event_pb2.Event(hlc=1, subject="nodes/n9", inventory={}).SerializeToString()]
    signed = sign_chain(key, stream, 1, extend_chain(chain_start(stream), events))
    batch = event_pb2.EventBatch(stream=stream_to_message(stream), first_sequence=1, events=events, signature=signed)
    await root.submit(lambda proposal: proposal.receive(zone.name, batch))
    [unapplied] = (await check.call("ListUnappliedBatches")).batches
    await check("DecideUnappliedBatch", "accept", "-> ACCEPT", name=unapplied.name, decision="BATCH_DECISION_ACCEPT")

    await check(
        "ChangeAuthority",
        "change-authority",
        "autonomy.can_",
        domain="z",
        autonomy={"can_operate_isolated": True, "can_modify_policies": True},
    )
    await check(
        "TransferAuthority", "transfer", "global-control -> z-control", domain="z", to_controller=zone.name, force=True
    )
    await check("GrantSigningKey", "grant", key.key_id, controller=zone.name, public_key=key.public_key)
    await check("RegisterChild", "register", key.key_id, domain_id="y", public_key=key.public_key)
    await check("RevokeController", "revoke", "stream_revoked", controller=zone.name)
    await check("ConfirmMembership", "confirm", "retirement", exclude=["y"])
    await check("RetireDomain", "retire", "retirement", name="domains/z", force=True)
    chain = [sign_rotation([], root.state.keys.roots.genesis_hash, federation.root, Ed25519Signer.generate())]
    await check("PublishRootChain", "publish", "new_public_key", chain={"rotations": chain})
    await check("PrepareSigningKey", "prepare", f"{root.signer.key_id} ->")


async def test_each_write_has_a_complete_entry(tmp_path: Path, builder: CryptoSigner) -> None:
    async with run_unlinked_federation(tmp_path) as federation:
        federation.features = FEATURES
        root = await federation.start_root()
        check = Auditor(root.stub)
        await write_nodes(check, root)
        await write_resources(check, builder)
        await write_federation(check, root, federation)
        await check("ReplayLog", "replay", "", controller=root.state.controller)
    assert check.checked == WRITES - MOVE_METHODS - REPLICA_METHODS - CERTIFICATE_METHODS


async def test_each_domain_move_write_has_a_complete_entry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moves, "must_report_cutoff", lambda *_: False)  # So the move must be closed by hand.
    async with run_controller_tree(tmp_path) as tree:
        for domain, parent in (("global", ""), ("a", "global"), ("b", "global"), ("zone", "a")):
            tree.add(domain, parent)
        await tree.start()
        await wait_until_in_sync(tree["global"], "zone")
        check = Auditor(tree["global"].stub)
        await check("StartMove", "move", "parent:  -> b", **MOVE | {"successor": "zone-x"})
        await check("CancelMove", "cancel-move", "-> CANCEL", domain="zone")
        await move_zone(tree)
        await check("CloseMove", "close-move", "a-control ->", domain="zone")
    assert check.checked == MOVE_METHODS


async def test_each_certificate_write_has_a_complete_entry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(renewal, "EARLIEST_RENEWAL_FRACTION", 0.0)
    async with serve_enrollment(create_enrollment_files(tmp_path / "federation")) as zone:
        check, certificates = Auditor(zone.stub), zone.federation.certificates
        spec = {"kind": "ENROLLMENT_KIND_NODE", "needs_approval": True, "max_uses": 3}
        made = await check("CreateJoinToken", "create", "kind:  -> NODE", spec=spec)
        for verb in ("approve", "reject"):
            await zone.enroll(made.secret, verb, new_tls_key())
            await check(
                f"{verb.title()}Enrollment", verb, f"-> {verb.upper()}", name=f"domains/global/enrollments/{verb}"
            )
        await check("RevokeJoinToken", "revoke", "revoked:  -> true", name=made.token.name)
        assert made.secret.rpartition(".")[2] not in str(await check.call("ListAuditEntries"))
        await check("RevokeCertificate", "revoke", "ab" * 32, fingerprint="ab" * 32)
        identity = certificates.leaf("global", Kind.USER, "operator") / "identity.pem"
        key: Any = load_pem_private_key(identity.read_bytes(), None)
        request = new_csr(new_tls_key())
        await check("RenewUserCertificate", "renew", "fingerprint", request=request, signature=sign(key, b"", request))
        await check("ExportBackup", "back-up", "")
        await check("StartRotation", "rotate", "rotation.phase", domain="global")
        with zone.replica.changes.subscribe() as commits:
            while not (rotation := (await check.call("GetRotation")).rotation).request:
                await commits.next(timeout_s=0.2)
        signed = certificates.root.issue_successor(
            verify_csr(rotation.request), parse_der(rotation.certificates[0]), utc_now()
        )
        await check("SignRotation", "sign", "signed:  -> true", domain="global", certificate=to_der(signed))
        await check("AdvanceRotation", "roll-back", "rotation.phase", domain="global", step="ROTATION_STEP_ROLL_BACK")
    assert check.checked == CERTIFICATE_METHODS
