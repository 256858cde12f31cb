"""Tests that mutated evidence is either parsed or cleanly rejected, and is never verified."""

import base64
import json
import random

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from securesystemslib.signer._crypto_signer import CryptoSigner

from controller.features.supply.sboms.sbom import read_sbom
from controller.features.supply.verdict import verify_artifact
from controller.fleet.supply.trust import BASE_REQUIREMENTS, SupplyTrust, read_signer
from souverix.trust.evidence.documents import BadDocument
from souverix.trust.evidence.envelopes import read_envelope
from souverix.v1 import artifact_pb2
from tests.unit.controller.features.supply.signers import (
    NOW_MS,
    PAYLOAD,
    FactoryCa,
    der_chain,
    image_spec,
    public_key,
    signed_envelope,
    sigstore_bundle,
    slsa_provenance,
    trusted_signer,
)

ROUNDS = 400
PIECES = (b"{", b"[", b'"', b"\\", b"\x00", b"\xff", b"null", b"1e999", b"-", b":", b",", b'{"a":')
VERIFIED = artifact_pb2.VERIFICATION_STATE_VERIFIED


def mutate(data: bytes, rng: random.Random) -> bytes:
    """Returns the bytes with one to three mutations."""
    changed = bytearray(data)
    for _ in range(rng.randint(1, 3)):
        at = rng.randrange(len(changed) + 1) if changed else 0
        match rng.randrange(5):
            case 0 if changed:
                changed[at % len(changed)] ^= 1 << rng.randrange(8)
            case 1:
                del changed[at : at + rng.randint(1, 20)]
            case 2:
                changed[at:at] = rng.choice(PIECES) * rng.choice((1, 2, 500))
            case 3:
                changed[at:at] = changed[: rng.randint(0, 50)]
            case _:
                del changed[at:]
    return bytes(changed)


@pytest.mark.parametrize("seed", range(2))
def test_mutated_sboms_are_parsed_or_rejected(seed: int) -> None:
    rng = random.Random(seed)
    components = [
        {"type": "library", "name": f"c{n}", "version": "1", "purl": f"pkg:deb/debian/c{n}@1"} for n in range(5)
    ]
    good = json.dumps({"bomFormat": "CycloneDX", "specVersion": "1.6", "components": components}).encode()
    rejection = 0
    for _ in range(ROUNDS):
        try:
            read_sbom(mutate(good, rng))
        except BadDocument:
            rejection += 1
    assert rejection > ROUNDS // 2


@pytest.mark.parametrize("is_bundle", [False, True])
def test_mutated_envelopes_are_never_verified(is_bundle: bool) -> None:
    rng = random.Random(3)
    signer = CryptoSigner.generate_ed25519()
    believed = (read_signer(trusted_signer(signer, artifact_pb2.SIGNER_USE_PROVENANCE)),)
    trust = SupplyTrust("zone", believed, BASE_REQUIREMENTS, 0, "sha256:t")
    good = signed_envelope(signer, slsa_provenance())
    if is_bundle:
        leaf = FactoryCa().issue("builder", public_key(signer))
        good = sigstore_bundle(good, certificate={"rawBytes": base64.b64encode(der_chain(leaf)[0]).decode()})
    meaning = read_envelope(good.document)
    assert verify_artifact(image_spec(good), trust, None, NOW_MS).state == VERIFIED
    for _ in range(ROUNDS):
        document = mutate(good.document, rng)
        found = verify_artifact(image_spec(artifact_pb2.SignedEnvelope(document=document)), trust, None, NOW_MS)
        if found.state == VERIFIED:
            same = read_envelope(document)
            assert (same.payload_type, same.payload) == (meaning.payload_type, meaning.payload)


def test_mutated_certificates_and_signatures_are_never_verified() -> None:
    rng = random.Random(4)
    factory = FactoryCa()
    key = ec.generate_private_key(ec.SECP256R1())
    chain = der_chain(factory.issue("line", key.public_key()))
    signature = key.sign(PAYLOAD, ec.ECDSA(hashes.SHA256()))
    entry = artifact_pb2.TrustedSigner(
        name="factory", root_certificate_pem=factory.pem, uses=[artifact_pb2.SIGNER_USE_PAYLOAD]
    )
    trust = SupplyTrust("zone", (read_signer(entry),), BASE_REQUIREMENTS, 0, "sha256:t")
    for number in range(ROUNDS):
        of_chain = number % 2 == 0
        evidence = artifact_pb2.PayloadSignature(
            signature=signature if of_chain else mutate(signature, rng),
            certificates=[mutate(chain[0], rng)] if of_chain else chain,
        )
        found = verify_artifact(image_spec(payload_signature=evidence), trust, None, NOW_MS)
        unchanged = evidence.signature == signature and list(evidence.certificates) == chain
        assert unchanged or found.state != VERIFIED
