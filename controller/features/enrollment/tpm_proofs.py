"""Verifies that a machine's keys reside in its TPM (docs/design/node-protocol.md)."""

import hmac

from google.protobuf.message import DecodeError

from controller.fleet.enrollment.errors import EnrollmentRejected
from federation.limits.values import check_id, check_text
from souverix.agent.v1 import join_pb2
from souverix.tpm.credentials import make_credential
from souverix.tpm.structures import KeyKind, Public, StructureError, verify_attest
from souverix.trust.renewal import tpm_claim_digest

#: Maximum number of endorsement keys in a claim. Manufacturers certify two or three, and the controller performs one
#: encryption per key.
MAX_ENDORSEMENT_KEYS = 4

#: Maximum encoded key size, which matters because the attestation key is stored in the log. An RSA 2048 key with a
#: policy takes about 330 bytes.
MAX_KEY_BYTES = 512

#: Maximum length of an agent's instance ID, which matches the limit for hello frames.
MAX_INSTANCE_ID_BYTES = 128


class ParsedTpmClaim:
    """A parsed `TpmClaim` whose keys have the required attributes. The claim is untrusted until `verify` succeeds.

    The constructor raises `EnrollmentRejected` or `InvalidWrite` if the claim is malformed.
    """

    def __init__(self, encoded: bytes) -> None:
        self._encoded = encoded
        try:
            self.message = claim = join_pb2.TpmClaim.FromString(encoded)
        except DecodeError as error:
            raise _build_invalid_proof_error("the enrollment claim is malformed") from error
        if not 0 < len(claim.endorsement_keys) <= MAX_ENDORSEMENT_KEYS:
            raise _build_invalid_proof_error(
                f"an enrollment claim must contain 1 to {MAX_ENDORSEMENT_KEYS} endorsement keys"
            )
        self.endorsement_keys = [_parse_key(key.public, KeyKind.ENDORSEMENT) for key in claim.endorsement_keys]
        self.attestation_key = _parse_key(claim.attestation_key, KeyKind.ATTESTATION)
        self.tls_key = _parse_key(claim.tls_key, KeyKind.SIGNING)
        self.secrets_key = _parse_key(claim.secrets_key, KeyKind.DECRYPTION)
        if claim.node:
            check_id(claim.node, "node")
        check_text(claim.agent_instance_id, "agent_instance_id", MAX_INSTANCE_ID_BYTES)

    def create_credentials(self, challenge_key: bytes, nonce: bytes) -> list[join_pb2.TpmCredential]:
        """Creates a credential challenge for each endorsement key, derived from the secret `challenge_key`."""
        pairs = zip(self.endorsement_keys, self._derive_secrets(challenge_key, nonce), strict=True)
        challenges = (make_credential(key, self.attestation_key.name, secret) for key, secret in pairs)
        return [join_pb2.TpmCredential(blob=blob, encrypted_seed=seed) for blob, seed in challenges]

    def verify(self, challenge_key: bytes, proof: join_pb2.EnrollByTpmRequest) -> None:
        """Raises `EnrollmentRejected` unless all keys are in one TPM. The caller checks that the nonce is fresh."""
        secrets = self._derive_secrets(challenge_key, proof.nonce)
        if not hmac.compare_digest(b"".join(proof.activated), b"".join(secrets)):
            raise _build_invalid_proof_error("the TPM did not activate the credential for every endorsement key")
        digest = tpm_claim_digest(proof.nonce, self._encoded)
        for purpose, key, certification in (
            ("TLS", self.tls_key, proof.tls_certification),
            ("secrets", self.secrets_key, proof.secrets_certification),
        ):
            try:
                attest = verify_attest(self.attestation_key, certification.attest, certification.signature)
            except StructureError as error:
                raise _build_invalid_proof_error(str(error)) from error
            if (attest.certified_name, attest.extra_data) != (key.name, digest):
                raise _build_invalid_proof_error(f"the TPM did not certify the {purpose} key for this enrollment")

    def _derive_secrets(self, challenge_key: bytes, nonce: bytes) -> list[bytes]:
        """Derives a separate secret per endorsement key, so that a TPM cannot claim another TPM's key."""
        digest = tpm_claim_digest(nonce, self._encoded)
        indexes = range(len(self.endorsement_keys))
        return [hmac.digest(challenge_key, digest + bytes([index]), "sha256") for index in indexes]


def _parse_key(data: bytes, kind: KeyKind) -> Public:
    if len(data) > MAX_KEY_BYTES:
        raise _build_invalid_proof_error(f"a key is larger than {MAX_KEY_BYTES} bytes")
    try:
        return Public.parse(data).require_kind(kind)
    except StructureError as error:
        raise _build_invalid_proof_error(str(error)) from error


def _build_invalid_proof_error(reason: str) -> EnrollmentRejected:
    return EnrollmentRejected("TPM_PROOF_INVALID", f"invalid TPM proof: {reason}")
