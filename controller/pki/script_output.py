"""Keeps script output within a domain whose data policy restricts blobs, such as logs.

A result is part of a delivery event, which replicates upstream whatever the policy. The node's controller therefore
encrypts the output with its storage key, which no other controller has.
"""

from controller.fleet.commands.script_results import copy_status
from controller.pki.storage_cipher import StorageCipher
from federation.state.data_policy import BLOBS, restricting_domain
from federation.state.state import FederationState
from souverix.v1.script_pb2 import ScriptResult

_PURPOSE = "script-output"


def encrypt_restricted_output(state: FederationState, storage_key: bytes, domain: str, result: ScriptResult) -> None:
    """Encrypts the output of a result from a node in `domain`, in place, if it must not reach the root controller."""
    root = (state.authority.get_path(domain) or (domain,))[0]
    if restricted_by := restricting_domain(state, BLOBS, domain, root):
        ciphertext = StorageCipher(storage_key, _PURPOSE).encrypt(result.SerializeToString())
        result.CopyFrom(copy_status(result))
        result.restricting_domain, result.encrypted_output = restricted_by, ciphertext


def decrypt_output(storage_key: bytes, stored: ScriptResult) -> ScriptResult | None:
    """Returns a stored result with its output, or None if another controller encrypted the output."""
    if not stored.encrypted_output:
        return stored
    plaintext = StorageCipher(storage_key, _PURPOSE).decrypt(stored.encrypted_output)
    return None if plaintext is None else ScriptResult.FromString(plaintext)
