"""Encrypts the fields of a join token that only its own controller needs.

A child controller's details are private, because its siblings replicate the record. The creator's certificate is newer
than some of the record's recipients, which would report it as unsupported data.
"""

from copy import deepcopy

from google.protobuf.field_mask_pb2 import FieldMask

from controller.fleet.enrollment.tokens import Record
from controller.pki.signing_keys import SigningKeys
from controller.pki.storage_cipher import StorageCipher
from souverix.v1.enrollment_pb2 import ENROLLMENT_KIND_CONTROLLER

_PURPOSE = "join-token"

_CHILD_FIELDS = FieldMask(
    paths=["spec.name", "spec.level", "spec.replace", "spec.reason", "used_by", "key_hash", "certificate"]
)


def encrypt_record(record: Record, keys: SigningKeys) -> Record:
    """Returns the form of `record` to store, with its private fields encrypted for the holder of `keys`."""
    private_fields, stored_record = Record(), deepcopy(record)
    if record.HasField("creator_certificate"):
        private_fields.creator_certificate.CopyFrom(record.creator_certificate)
        stored_record.ClearField("creator_certificate")
    if record.spec.kind == ENROLLMENT_KIND_CONTROLLER:
        _CHILD_FIELDS.MergeMessage(record, private_fields)
        # Merging from an empty record clears the masked fields.
        _CHILD_FIELDS.MergeMessage(Record(spec={}), stored_record)
    if plaintext := private_fields.SerializeToString():
        stored_record.ciphertext = StorageCipher(keys.storage_key, _PURPOSE).encrypt(plaintext)
    return stored_record


def decrypt_record(stored_record: Record, keys: SigningKeys) -> Record | None:
    """Reverses `encrypt_record`. Returns None if nothing is encrypted, or only with another storage key."""
    if not stored_record.ciphertext:
        return None
    plaintext = StorageCipher(keys.storage_key, _PURPOSE).decrypt(stored_record.ciphertext)
    if plaintext is None:
        return None
    record = deepcopy(stored_record)
    record.ClearField("ciphertext")
    record.MergeFromString(plaintext)
    return record
