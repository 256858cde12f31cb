"""The API's annotations match the controller's behavior. `Auditor` checks the field annotations of writes."""

import json
from datetime import timedelta
from functools import partial
from importlib.resources import files
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.api.field_behavior_pb2 import OUTPUT_ONLY, REQUIRED, field_behavior
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorSet
from google.protobuf.message_factory import GetMessageClass

from controller.app import FEATURES
from controller.scheduling.steady_clock import utc_now
from souverix.trust.documents import sha256_digest
from tests.unit.controller.features.audit.auditor import METHODS, READS, Auditor
from tests.unit.controller.field_behavior import check_required
from tests.unit.controller.harness import Controller
from tests.unit.controller.unlinked_federation import run_unlinked_federation

pytestmark = pytest.mark.federation

SBOM = json.dumps({"bomFormat": "CycloneDX", "specVersion": "1.5", "components": []}).encode()
DIGEST = sha256_digest(SBOM)


async def create_resources(api: Auditor) -> dict[str, str]:
    """Creates resources to read. Returns their names, by a word in the names of the methods that read them."""
    for node in ("n1", "n2"):
        await api.call("CreateNode", node_id=node)
    await api.call("UploadSbom", data=SBOM)
    await api.call("UploadPayload", digest=DIGEST, size_bytes=len(SBOM), data=SBOM)
    issued = await api.call("IssueCommand", targets={"nodes": ["n1"]}, action={"ping": {}})
    names = {
        "Command": issued.command.name,
        "Deliveries": issued.command.name,
        "Domain": "domains/global",
        "Rollout": "domains/global/policies/x",
        "Outage": "domains/zone",
        "LogEvent": issued.receipt.event,
        "SupplyPolicy": "domains/global/supply-policy",
        "AttestationPolicy": "domains/global/attestation-policy",
    }
    specs = {
        "Policy": {"version": "v1"},
        "RoleBinding": {"role": "ROLE_VIEWER", "members": ["user:bob"]},
        "Relationship": {"from_node": "n1", "to_node": "n2", "type": 1},
        "Artifact": {"kind": 1, "component": "web", "version": "1", "digest": DIGEST},
        "Job": {"action": {"ping": {}}},
    }
    for kind, spec in specs.items():
        field = kind.lower().removeprefix("role")
        reply = await api.call(f"Create{kind}", domain="global", spec=spec, **{f"{field}_id": "x"})
        names[kind] = getattr(reply, field).name
    return names


#: Well-formed names of resources that the test does not create.
MISSING = {
    "AttentionItem": "attention/x",
    "Conflict": "conflicts/x",
    "EndorsementKey": "domains/global/endorsement-keys/x",
    "Enrollment": "domains/global/enrollments/x",
    "Exemption": "domains/global/exemptions/x",
    "Revocation": f"domains/global/revocations/sha256-{0:064}",
    "TpmManufacturer": "domains/global/tpm-manufacturers/x",
    "VexDocument": "domains/global/vex-documents/x",
}


def minimal_request(method: str, names: dict[str, str]) -> Any:
    """Returns a request that has only its required fields."""
    values = {
        "name": next((name for word, name in names.items() if word in method), "nodes/n1"),
        "digest": DIGEST,
        "domain": "global",
        "end": len(SBOM),
        "field": "components.app.target_version",
        "group_by": "version",
        "method": "souverix.v1.NodeService/GetNode",
        "node": "n1",
        "peer": "zone",
        "purl": "pkg:pypi/requests",
        "spec": {"action": {"ping": {}}},
        "start_time": utc_now() - timedelta(seconds=10),
        "vertex": "nodes/n1",
        "vulnerability": "CVE-2021-44228",
    }
    request_type = METHODS[method].input_type
    required = [f.name for f in request_type.fields if is_required(f.GetOptions())]
    if method == "DownloadPayloadPaced":
        required += ["digest", "end"]  # Not every message of the stream needs them.
    return GetMessageClass(request_type)(**{name: values[name] for name in required})


def is_required(options: Any) -> bool:
    return REQUIRED in options.Extensions[field_behavior]


async def read(controller: Controller, method: str, request: Any) -> None:
    """Calls a method, and reads its replies up to the end or the first bookmark."""
    sent = iter([request]) if METHODS[method].client_streaming else request
    call = getattr(controller.stub, method)(sent)
    async for reply in call:
        if getattr(reply, "bookmark", False):
            call.cancel()
            break


async def test_reads_need_exactly_their_required_fields_and_write_nothing(tmp_path: Path) -> None:
    async with run_unlinked_federation(tmp_path) as federation:
        federation.features = FEATURES
        root = await federation.start_root()
        await federation.start_below(root, "zone-control", "zone")
        names = await create_resources(Auditor(root.stub)) | MISSING
        await root.clock.advance(seconds=30)

        rejected, writing = {}, set()
        for method in sorted(READS):
            request, offset = minimal_request(method, names), root.state.next_offset
            await check_required(partial(read, root, method), request)
            try:
                await read(root, method, request)
            except grpc.aio.AioRpcError as error:
                rejected[method] = error.code().name
            if root.state.next_offset != offset:
                writing.add(method)

    assert writing == {"DownloadBlob"}  # Blobs may be confidential, so the access is audited.
    assert rejected == {
        **{f"Get{kind}": "NOT_FOUND" for kind in (*MISSING, "Move")},
        "GetRotation": "FAILED_PRECONDITION",  # The controller has no CA.
    }


async def test_required_fields_of_optional_messages(tmp_path: Path) -> None:
    freeze = {"end_time": utc_now() + timedelta(days=1), "reason": "elections"}
    limit = {"value": "modem.signal", "min": 1}
    rule = {"register": "agent.program", "allowed": [DIGEST]}
    image = {
        "platform": {"architecture": "arm64"},
        "digest": DIGEST,
        "image_id": DIGEST,
        "payloads": [{"digest": DIGEST, "size_bytes": len(SBOM)}],
    }
    artifact = {
        "kind": "ARTIFACT_KIND_CONTAINER_IMAGE",
        "component": "web",
        "version": "1",
        "digest": DIGEST,
        "platforms": [image],
    }
    async with run_unlinked_federation(tmp_path) as federation:
        federation.features = FEATURES
        check = Auditor((await federation.start_root()).stub).call

        await check("CreateNode", node_id="n1")
        await check("IssueCommand", targets={"nodes": ["n1"]}, action={"run_script": {"script": "a"}})
        await check("CreateDomain", domain_id="d", spec={"parent": "global", "freezes": [freeze]})
        await check("CreatePolicy", domain="d", policy_id="p", spec={"value_limits": [limit]})
        await check(
            "UpdateAttestationPolicy", policy={"name": "domains/d/attestation-policy", "spec": {"rules": [rule]}}
        )
        await check("RevokeCertificate", identity={"principal": "node:n1"}, reason="stolen")
        await check("CreateArtifact", domain="d", artifact_id="a", spec=artifact)


@pytest.mark.parametrize("method", [name for name in METHODS if name.startswith("Update")])
def test_a_resource_is_output_only_except_for_its_declared_parts(method: str) -> None:
    resource = METHODS[method].input_type.fields_by_number[1].message_type
    inputs = {
        field.name for field in resource.fields if OUTPUT_ONLY not in field.GetOptions().Extensions[field_behavior]
    }
    assert inputs - {"desired_state"} == {"name", "etag", "spec"}


def test_comments_and_annotations_agree_on_required_fields() -> None:
    contract = FileDescriptorSet.FromString((files("souverix") / "contract.binpb").read_bytes())
    for file in (file for file in contract.file if file.package == "souverix.v1"):
        for location in file.source_code_info.location:
            match list(location.path):
                case [file.MESSAGE_TYPE_FIELD_NUMBER, message, DescriptorProto.FIELD_FIELD_NUMBER, index]:
                    field = file.message_type[message].field[index]
                    says_required = "Required." in location.leading_comments
                    assert says_required == is_required(field.options), (file.name, field.name)
