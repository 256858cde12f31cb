"""Uses artifacts, advisories, attestation and TPM enrollment."""

import json
import random
import shutil

from souverix.node.main import main as souverix_node
from souverix.v1 import artifact_pb2, payload_pb2, vex_pb2
from tests.fleet.released_data.full.federation import Federation
from tests.fleet.released_data.full.real_etcd import run_at_real_speed
from tests.fleet.runtime import run_command
from tests.support.builders.advisories import osv_affected, osv_record
from tests.support.builders.feeds import build_zip
from tests.support.builders.tar_releases import tar_of
from tests.unit.controller.features.advisories.vex.signing import CVE, openvex, signed_vex, vendor_signer
from tools.lab.channels import open_channel
from tools.lab.stubs import Stub
from tools.lab.swtpm import Swtpm

_LIBRARY = "pkg:pypi/sample@1.0"
_PAYLOAD_BYTES = 50_000


def publish_artifacts(federation: Federation) -> None:
    root, inputs = federation.root, federation.directory / "inputs"
    inputs.mkdir()
    policy = {"name": "domains/global/supply-policy", "spec": {"signers": [vendor_signer()]}}
    root.api.UpdateSupplyPolicy(artifact_pb2.UpdateSupplyPolicyRequest(policy=policy))
    library = {"type": "library", "name": "sample", "version": "1.0", "purl": _LIBRARY}
    (inputs / "sbom.json").write_text(
        json.dumps({"bomFormat": "CycloneDX", "specVersion": "1.5", "components": [library]})
    )
    (inputs / "tool").write_bytes(tar_of(content := random.randbytes(_PAYLOAD_BYTES)))
    root.ctl(
        "create artifact global/tool --kind package --component tool --component-version 1.0",
        *("--payload", inputs / "tool", "--sbom", inputs / "sbom.json"),
    )
    (inputs / "tool").write_bytes(tar_of(content + b"a fix"))
    root.ctl(
        "create artifact global/tool-2 --kind package --component tool --component-version 2.0 --payload",
        inputs / "tool",
    )
    root.ctl("label artifact global/tool team=voice")

    affected = osv_affected("PyPI", "sample", "introduced=0 fixed=1.2")
    hosts = osv_affected("Debian:12", "openssl", "introduced=0 fixed=9")
    records = [osv_record(id_, affected) for id_ in (CVE, "CVE-2099-0012", "CVE-2099-0014")]
    records.append(osv_record("CVE-2099-0013", hosts))
    (inputs / "advisories.zip").write_bytes(build_zip(records))
    root.ctl("create advisories --complete", inputs / "advisories.zip")
    document = signed_vex(openvex({"@id": _LIBRARY}, justification="vulnerable_code_not_present"))
    root.api.CreateVexDocument(vex_pb2.CreateVexDocumentRequest(domain="global", document_id="sample", spec=document))
    root.ctl("create exemption global/sample --vulnerability CVE-2099-0012 --reason 'not reachable' --duration 30d")
    shutil.rmtree(inputs)
    federation.wait(10)


def download_a_delta(federation: Federation) -> None:
    """Downloads both releases at the region, which receives the second as a delta. Child processes encode it."""
    region = federation["region"]

    async def download(digest: str) -> None:
        async with open_channel(region.address, (), region.client_tls()) as channel:
            async for _ in Stub(channel).DownloadPayload(payload_pb2.DownloadPayloadRequest(digest=digest)):
                pass

    for name in ("global/tool", "global/tool-2"):
        digest = federation.root.ctl("get artifact -o json", name).json["artifact"]["spec"]["digest"]
        federation.fleet.clock.run(run_at_real_speed(download(digest)))


def attest_a_node(federation: Federation) -> None:
    zone = federation["zone"]
    zone.ctl("create domain lab --parent zone")
    zone.ctl("set attestation-policy lab --pin agent.program --on-failure attention")
    federation.add_node("measured", "zone")
    zone.ctl("set placement measured --domain lab")
    federation.wait(15)
    zone.ctl("create attestation measured --wait")
    zone.ctl("set baseline measured --reason reviewed")
    federation.stop("measured")


def enroll_with_a_tpm(federation: Federation, tpm: Swtpm) -> None:
    """Enrolls a node with its TPM. The node's files are useless without that TPM, so they are not kept."""
    zone, host = federation["zone"], federation.directory / "sealed"
    host.mkdir()
    (host / "manufacturer.pem").write_bytes(tpm.manufacturer.root_pem)
    (host / "delivery.csv").write_text(f"node,fingerprint\nsealed,{tpm.fingerprints[0]}\n")
    zone.ctl("create tpm-manufacturer zone/acme --certificates", host / "manufacturer.pem")
    zone.ctl("create endorsement-keys zone -f", host / "delivery.csv")
    _program, *join = zone.ctl("get join-command zone").out.split()
    files = ("--config", host / "node.toml", "--state-dir", host / "state")
    run_command(souverix_node, (*join, "--tpm-device", tpm.path, *files))
    shutil.rmtree(host)
