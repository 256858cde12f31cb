"""Builds the OCI artifacts that carry image signatures."""

from typing import Any

from securesystemslib.signer._crypto_signer import CryptoSigner

from souverix.formats import oci
from souverix.trust.evidence.envelopes import COSIGN_TYPE
from tests.support.builders.images import Blobs, Descriptor
from tests.unit.controller.features.supply.signers import in_toto_statement, signed_envelope, sigstore_bundle

BUNDLE = "application/vnd.dev.sigstore.bundle.v0.3+json"


def artifact(blobs: Blobs, *layers: Descriptor, **more: Any) -> Descriptor:
    config = blobs.add("application/vnd.oci.empty.v1+json", {})
    return blobs.add(oci.MANIFEST, {"schemaVersion": 2, "config": config, "layers": layers, **more})


def signature_of(digest: str) -> bytes:
    claim = in_toto_statement(COSIGN_TYPE, {}, digest.partition(":")[2])
    return sigstore_bundle(signed_envelope(CryptoSigner.generate_ed25519(), claim)).document
