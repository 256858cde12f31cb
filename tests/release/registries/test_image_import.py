"""`souverixctl create image` with a real controller, a real registry, cosign 2 and 3, and syft."""

import base64
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import load_pem_public_key
from securesystemslib.signer._crypto_signer import CryptoSigner

from controller.fleet.supply.certificates import verify_chain
from controller.scheduling.steady_clock import wall_clock_ms
from souverix.cli.exit_codes import ExitCode
from souverix.cli.images.source import fallback_tag
from souverix.formats import oci
from souverix.trust.certificates import to_pem
from souverix.trust.evidence.envelopes import CYCLONEDX_TYPE
from tests.process.ctl import Ctl
from tests.support.builders.images import DOCKER_TYPES, Blobs
from tests.support.processes.registry import Cosign, Registry, SignedImage
from tests.unit.controller.features.supply.signers import (
    DAY_MS,
    DIGEST,
    FactoryCa,
    in_toto_statement,
    signed_envelope,
    slsa_provenance,
)
from tools.lab.federation import LocalFederation
from tools.lab.layers import layer
from tools.lab.layout import DomainPlan

IMPORT = ("create", "image", "--domain", "global", "-o", "json")
VERIFIED = "VERIFICATION_STATE_VERIFIED"


@pytest.fixture(scope="module")
def top(tmp_path_factory: pytest.TempPathFactory, cosign: Cosign) -> Iterator[Ctl]:
    """A controller that trusts cosign's key."""
    directory = tmp_path_factory.mktemp("federation")
    plan = DomainPlan("global", kind="global", level="global", log="sqlite")
    uses = ["SIGNER_USE_PAYLOAD", "SIGNER_USE_SBOM", "SIGNER_USE_PROVENANCE"]
    signer = {"name": "build", "public_key_pem": cosign.public_key.read_text(), "uses": uses}
    with LocalFederation(directory, [plan]) as federation:
        federation.start_all()
        ctl = Ctl.at(federation, "global")
        directory.joinpath("policy.json").write_text(json.dumps({"signers": [signer]}))
        ctl("set", "supply-policy", "global", "-f", str(directory / "policy.json"))
        yield ctl


def fulfilled_requirements(artifact: Any) -> set[str]:
    return {requirement.removeprefix("REQUIREMENT_") for requirement in artifact["verdict"].get("fulfilled", ())}


def sbom_file(path: Path, count: int, time: str = "2026-01-01T00:00:00Z") -> Path:
    """A CycloneDX document with 20 kB for each component."""
    components = [{"type": "library", "name": f"c{n}", "description": "x" * 20_000} for n in range(count)]
    head = {"bomFormat": "CycloneDX", "specVersion": "1.6", "metadata": {"timestamp": time}}
    path.write_text(json.dumps({**head, "components": components}))
    return path


def test_cosign_2_and_3_images_are_verified_with_their_sboms_and_share_layers(
    top: Ctl, signed_images: dict[int, SignedImage]
) -> None:
    for major, had in ((2, 0), (3, 2)):
        image = signed_images[major]
        printed = top(*IMPORT, image.reference)
        artifact = printed.json["artifact"]
        spec = artifact["spec"]
        assert (artifact["id"], spec["component"]) == (f"gateway-{major}-0", "gateway")
        assert (spec["version"], spec["digest"]) == (f"{major}.0", image.digest)
        assert (artifact["verdict"]["state"], fulfilled_requirements(artifact)) == (VERIFIED, {"SIGNATURE", "SBOM"})
        assert ["blob" in envelope for envelope in spec["envelopes"]] == [False, True, True]
        for content, architecture in zip(spec["platforms"], ("amd64", "arm64"), strict=True):
            expected = image.blobs.image(image.digest, architecture)
            assert content["imageId"] == expected.id
            assert [payload["digest"] for payload in content["payloads"]] == [blob.digest for blob in expected.blobs]
        assert f"; {had} already present" in printed.err
    again = top("create", "image", "--domain", "global", image.reference)
    assert "0 payloads uploaded" in again.err
    assert "is up to date" in again.out


def test_a_moved_tag_changes_nothing_and_is_not_signed(top: Ctl, registry: Registry, cosign: Cosign) -> None:
    blobs, tagged = Blobs(), f"{registry.address}/moved:1.0"
    signed, other = (
        blobs.manifest("amd64", layer({"a": content}), types=DOCKER_TYPES)["digest"] for content in (b"1", b"2")
    )
    cosign.sign(registry.push(blobs, signed, "moved:1.0"), 2)
    assert top(*IMPORT, tagged).json["artifact"]["verdict"]["state"] == VERIFIED

    registry.push(blobs, other, "moved:1.0")

    assert f"moved 1.0 is permanently bound to {signed}" in top(*IMPORT, tagged, code=ExitCode.USAGE).err
    assert top(*IMPORT, f"{tagged}@{signed}").json["artifact"]["spec"]["digest"] == signed
    printed = top(*IMPORT, tagged, "--component-version", "1.1")
    assert "no cosign signature" in printed.err
    assert printed.json["artifact"]["verdict"]["state"] == "VERIFICATION_STATE_UNSIGNED"


def test_tampered_blob_stops_the_import_and_a_retry_resumes_it(top: Ctl, registry: Registry) -> None:
    blobs = Blobs()
    digest = blobs.index(
        *(blobs.manifest(architecture, layer({"a": os.urandom(9)})) for architecture in ("amd64", "arm64"))
    )
    registry.push(blobs, digest, "swapped:1")
    command = (*IMPORT, f"{registry.address}/swapped:1", "--architecture", "linux/arm64")
    last = blobs.image(digest, "arm64").layers[-1].digest
    registry.file_of(last).write_bytes(blobs[last][::-1])

    assert f"digest mismatch: expected {last}" in top(*command, code=ExitCode.NOT_INTACT).err
    top("get", "artifact", "global/swapped-1", code=ExitCode.NOT_FOUND)

    registry.file_of(last).write_bytes(blobs[last])
    printed = top(*command)
    assert "1 payload uploaded" in printed.err
    assert [architecture["platform"] for architecture in printed.json["artifact"]["spec"]["platforms"]] == [
        {"architecture": "arm64"}
    ]
    assert "ABSENT" in top("get", "payload", blobs.image(digest, "amd64").layers[-1].digest).out
    assert len(top(*command[:-2]).json["artifact"]["spec"]["platforms"]) == 2


def test_second_import_is_incremental_and_uses_the_latest_6_mb_sbom(
    top: Ctl, registry: Registry, cosign: Cosign, tmp_path: Path
) -> None:
    blobs = Blobs()
    reference = registry.push(blobs, blobs.manifest("amd64", layer({"later": b""}))["digest"], "later:1")
    command = (*IMPORT, reference, "--component-version", "1")
    assert fulfilled_requirements(top(*command).json["artifact"]) == set()

    cosign.sign(reference, 3)
    cosign.attest(reference, 3, "cyclonedx", sbom_file(tmp_path / "new", 300, "2026-02-01T00:00:00Z"))
    cosign.attest(reference, 2, "cyclonedx", sbom_file(tmp_path / "old", 1))

    artifact = top(*command).json["artifact"]
    assert (artifact["verdict"]["state"], fulfilled_requirements(artifact)) == (VERIFIED, {"SIGNATURE", "SBOM"})
    assert int(artifact["spec"]["sbom"]["sizeBytes"]) > 6_000_000


def test_untrusted_sboms_do_not_replace_existing_ones(
    top: Ctl, registry: Registry, cosign: Cosign, tmp_path: Path
) -> None:
    blobs = Blobs()
    manifest = blobs.manifest("amd64", layer({"displaced": b""}))
    reference = registry.push(blobs, digest := blobs.index(manifest), "displaced:1")
    cosign.attest(reference, 3, "cyclonedx", sbom_file(tmp_path / "true", 1))
    newer = json.loads(sbom_file(tmp_path / "newer", 0, "2026-02-01T00:00:00Z").read_text())
    for subject_digest in (digest, manifest["digest"]):
        attested = in_toto_statement(CYCLONEDX_TYPE, newer, subject_digest.partition(":")[2])
        envelope = signed_envelope(CryptoSigner.generate_ed25519(), attested).document
        attached = {
            "schemaVersion": 2,
            "mediaType": oci.MANIFEST,
            "config": blobs.add(oci.CONFIG_TYPES[0], {}),
            "layers": [blobs.add("application/vnd.dsse.envelope.v1+json", envelope)],
        }
        tag = f"displaced:{fallback_tag(subject_digest)}.att"
        registry.push(blobs, blobs.add(oci.MANIFEST, attached)["digest"], tag)

    printed = top(*IMPORT, reference, "--component-version", "1")

    assert printed.err.count("not attested by a signer") == 2
    assert fulfilled_requirements(printed.json["artifact"]) == {"SBOM"}
    assert "sbom" not in printed.json["artifact"]["spec"]["platforms"][0]


def test_cosign_2_signature_certificates_chain_to_a_trusted_root(
    top: Ctl, registry: Registry, cosign: Cosign, tmp_path: Path
) -> None:
    now_ms, blobs = wall_clock_ms(), Blobs()
    root = FactoryCa(now_ms=now_ms)
    key = load_pem_public_key(cosign.public_key.read_bytes())
    leaf, chain = tmp_path / "leaf.pem", tmp_path / "chain.pem"
    leaf.write_bytes(to_pem([root.issue("build", key, until_ms=now_ms + DAY_MS)]))
    chain.write_text(root.pem)
    reference = registry.push(blobs, blobs.manifest("amd64", layer({"certified": b""}))["digest"], "certified:1")
    cosign.sign(reference, 2, f"--certificate={leaf}", f"--certificate-chain={chain}")
    artifact = top(*IMPORT, reference, "--component-version", "1", "--dry-run").json["artifact"]
    (envelope,) = artifact["spec"]["envelopes"]
    certificates = [base64.b64decode(certificate) for certificate in envelope["certificates"]]
    assert verify_chain(certificates, root.certificate, now_ms).key == key
    top("get", "artifact", "global/certified-1", code=ExitCode.NOT_FOUND)


@pytest.mark.parametrize("major", [2, 3])
def test_layout_saved_by_cosign_includes_its_signature(
    top: Ctl, registry: Registry, cosign: Cosign, tmp_path: Path, major: int
) -> None:
    blobs, directory = Blobs(), tmp_path / f"saved{major}"
    digest = blobs.index(blobs.manifest("amd64", layer({f"saved{major}": b""})))
    reference = registry.push(blobs, digest, f"saved:{major}")
    cosign.sign(reference, major)
    cosign.attest(reference, major, "cyclonedx", sbom_file(tmp_path / "sbom", 1))
    cosign.run(major, "save", "--dir", directory, reference)
    listed = json.loads((directory / "index.json").read_text())["manifests"]
    assert len(listed) == {2: 3, 3: 1}[major], "cosign 3 saves its bundles, but does not list them"

    assert "add --component-version" in top(*IMPORT, f"oci:{directory}", code=ExitCode.USAGE).err
    artifact = top(*IMPORT, f"oci:{directory}", "--component-version", "1").json["artifact"]
    assert (artifact["id"], artifact["spec"]["digest"]) == (f"saved{major}-1", digest)
    assert fulfilled_requirements(artifact) == {"SIGNATURE", "SBOM"}


def test_large_envelopes_from_files_become_blobs(top: Ctl, tmp_path: Path) -> None:
    files = [tmp_path / "first", tmp_path / "second"]
    for file in files:
        file.write_bytes(signed_envelope(CryptoSigner.generate_ed25519(), slsa_provenance() + b" " * 124_000).document)
    release = ("--kind=files", "--component=large", "--component-version=1", f"--digest=sha256:{DIGEST}")
    top("create", "artifact", "global/large", *release, "--envelope", str(files[0]))
    artifact = top("create", "envelope", "global/large", str(files[1]), "-o", "json").json["artifact"]
    assert [list(envelope) for envelope in artifact["spec"]["envelopes"]] == [["blob"]] * 2
    assert [finding["reason"] for finding in artifact["verdict"]["findings"][:2]] == ["SIGNER_UNKNOWN"] * 2
