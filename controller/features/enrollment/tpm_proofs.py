"""Verifies that a machine has a TPM, and that its keys are in it (docs/design/node-protocol.md)."""

from __future__ import annotations

import hmac

from google.protobuf.message import DecodeError

from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.fleet.twin.fields import check_id, check_text
from souverix.agent.v1 import join_pb2
from souverix.tpm.credentials import make_credential
from souverix.tpm.structures import KeyKind, Public, StructureError, verify_attest
from souverix.trust.renewal import tpm_claim_digest

#: Most endorsement keys in a claim. Manufacturers certify two or three, and each costs the controller an encryption.
MAX_ENDORSEMENT_KEYS = 4

#: Longest key. One of RSA 2048 with a policy has about 330 bytes, and the log keeps the attestation key.
MAX_KEY_BYTES = 512

#: Longest id of an agent process, as in a hello frame.
MAX_RUN_BYTES = 128


class Claim:
    """An encoded `TpmClaim` whose keys have the right attributes. Nothing of it is proved before `verify`.

    Raises `EnrollmentRejected`, `InvalidWrite`.
    """

    def __init__(self, encoded: bytes) -> None:
        self._encoded = encoded
        try:
            self.message = said = join_pb2.TpmClaim.FromString(encoded)
        except DecodeError as error:
            raise _wrong("the claim is malformed") from error
        if not 0 < len(said.endorsement_keys) <= MAX_ENDORSEMENT_KEYS:
            raise _wrong(f"a claim has 1 to {MAX_ENDORSEMENT_KEYS} endorsement keys")
        self.endorsement_keys = [
            _key(each.public, KeyKind.ENDORSEMENT) for each in said.endorsement_keys
        ]
        self.attestation_key = _key(said.attestation_key, KeyKind.ATTESTATION)
        self.tls_key = _key(said.tls_key, KeyKind.SIGNING)
        self.secrets_key = _key(said.secrets_key, KeyKind.DECRYPTION)
        if said.node:
            check_id(said.node, "node")
        check_text(said.run, "run", MAX_RUN_BYTES)

    def credentials(self, challenge_key: bytes, nonce: bytes) -> list[join_pb2.TpmCredential]:
        """Returns a credential for each endorsement key. `challenge_key` is a secret of the controller."""
        pairs = zip(self.endorsement_keys, self._secrets(challenge_key, nonce), strict=True)
        made = (make_credential(key, self.attestation_key.name, secret) for key, secret in pairs)
        return [join_pb2.TpmCredential(blob=blob, encrypted_seed=seed) for blob, seed in made]

    def verify(self, challenge_key: bytes, proof: join_pb2.EnrollByTpmRequest) -> None:
        """Raises `EnrollmentRejected` unless all keys are in one TPM. The caller checks that the nonce is fresh."""
        secrets = self._secrets(challenge_key, proof.nonce)
        if not hmac.compare_digest(b"".join(proof.activated), b"".join(secrets)):
            raise _wrong("it has not activated the credential of each endorsement key")
        digest = tpm_claim_digest(proof.nonce, self._encoded)
        for use, key, signed in (
            ("TLS", self.tls_key, proof.tls_certification),
            ("secrets", self.secrets_key, proof.secrets_certification),
        ):
            try:
                attest = verify_attest(self.attestation_key, signed.attest, signed.signature)
            except StructureError as error:
                raise _wrong(str(error)) from error
            if (attest.certified_name, attest.extra_data) != (key.name, digest):
                raise _wrong(f"it has not certified the key for {use} in this enrollment")

    def _secrets(self, challenge_key: bytes, nonce: bytes) -> list[bytes]:
        """Each key has its own, so that a TPM cannot answer for an endorsement key of another."""
        digest = tpm_claim_digest(nonce, self._encoded)
        numbers = range(len(self.endorsement_keys))
        return [hmac.digest(challenge_key, digest + bytes([each]), "sha256") for each in numbers]


def _key(data: bytes, kind: KeyKind) -> Public:
    if len(data) > MAX_KEY_BYTES:
        raise _wrong(f"a key has more than {MAX_KEY_BYTES} bytes")
    try:
        return Public.parse(data).checked(kind)
    except StructureError as error:
        raise _wrong(str(error)) from error


def _wrong(why: str) -> EnrollmentRejected:
    return EnrollmentRejected("TPM_PROOF_INVALID", f"the proof of the TPM is refused: {why}")
