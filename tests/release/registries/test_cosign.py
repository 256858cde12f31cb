"""Both signature formats, as produced by the real cosign."""

import base64
import json
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from souverix.trust.evidence.envelopes import (
    MAX_ATTESTATION_BYTES,
    MAX_ENVELOPE_BYTES,
    is_cosign_signature,
    is_cosign_signed_by,
    is_envelope_signed_by,
    read_envelope,
    read_statement,
    simple_signing_document,
)
from tests.support.builders.images import Blobs
from tests.support.processes.registry import Cosign, Registry, SignedImage
from tools.lab.layers import layer

OTHER = "sha256:" + "0" * 64


@pytest.fixture
def key(cosign: Cosign) -> Any:
    return load_pem_public_key(cosign.public_key.read_bytes())


@pytest.mark.parametrize("major", [2, 3])
def test_signature_is_valid_only_for_its_digest_and_key(
    signed_images: dict[int, SignedImage], key: Any, major: int
) -> None:
    image = signed_images[major]
    (signature,) = image.signatures
    stranger = ec.generate_private_key(ec.SECP256R1()).public_key()
    assert is_cosign_signed_by(signature, image.digest, key)
    assert not is_cosign_signed_by(signature, OTHER, key)
    assert not is_cosign_signed_by(signature, image.digest, stranger)
    assert not is_cosign_signed_by(signature[:-1], image.digest, key)
    assert read_statement(read_envelope(signature)).predicate == {}


def test_cosign_2_signature_fails_for_a_modified_payload(signed_images: dict[int, SignedImage], key: Any) -> None:
    image = signed_images[2]
    members = json.loads(image.signatures[0])
    payload, signature = base64.b64decode(members["Payload"]), members["Base64Signature"]
    assert is_cosign_signed_by(simple_signing_document(payload, signature), image.digest, key)
    changed = payload.replace(image.digest.encode(), OTHER.encode())
    assert is_cosign_signature(simple_signing_document(changed, signature), OTHER)
    assert not is_cosign_signed_by(simple_signing_document(changed, signature), OTHER, key)


def test_attestation_is_not_accepted_as_a_signature(
    registry: Registry, cosign: Cosign, key: Any, tmp_path: Path
) -> None:
    blobs, findings = Blobs(), tmp_path / "findings.json"
    digest = blobs.manifest("amd64", layer({"a": b"a"}))["digest"]
    reference = registry.push(blobs, digest, "only-attested:1")
    findings.write_text('{"approved": false}')
    cosign.attest(reference, 3, "https://example.org/review/v1", findings)
    (bundle,) = registry.bundles(reference)
    assert is_envelope_signed_by(read_envelope(bundle), key)
    assert not is_cosign_signed_by(bundle, digest, key)


def test_an_attestation_contains_the_sbom_and_is_too_large_for_the_log(
    registry: Registry, signed_images: dict[int, SignedImage]
) -> None:
    image = signed_images[3]
    manifest = image.blobs.image(image.digest, "amd64").manifest.digest
    (bundle,) = registry.bundles(image.reference.replace(":3.0", f"@{manifest}"))
    assert len(bundle) > 124_000 > MAX_ENVELOPE_BYTES
    predicate = read_statement(read_envelope(bundle, MAX_ATTESTATION_BYTES)).predicate
    assert predicate == json.loads(image.sboms["amd64"].read_bytes())
    assert predicate["spdxVersion"] == "SPDX-2.3"
