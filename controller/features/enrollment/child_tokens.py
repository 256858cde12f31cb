"""Encrypts the fields of a join token that describe a child controller, because its siblings replicate the record."""

from copy import deepcopy

from google.protobuf.field_mask_pb2 import FieldMask

from controller.fleet.enrollment.tokens import Record
from controller.pki.signing_keys import SigningKeys
from controller.pki.storage_cipher import StorageCipher

_PURPOSE = "join-token"

_PRIVATE_FIELDS = FieldMask(
    paths=["spec.name", "spec.level", "spec.replace", "spec.reason", "used_by", "key_hash", "certificate"]
)


def encrypt_record(record: Record, keys: SigningKeys) -> Record:
    """Returns the form of `record` to store, with its private fields encrypted for the holder of `keys`."""
    private_fields, stored_record = Record(), deepcopy(record)
    _PRIVATE_FIELDS.MergeMessage(record, private_fields)
    # Merging from an empty record clears the masked fields.
    _PRIVATE_FIELDS.MergeMessage(Record(spec={}), stored_record)
    stored_record.ciphertext = StorageCipher(keys.storage_key, _PURPOSE).encrypt(private_fields.SerializeToString())
    return stored_record


def decrypt_record(stored_record: Record, keys: SigningKeys) -> Record | None:
    """Reverses `encrypt_record`. Returns None if `stored_record` was encrypted with another storage key."""
    if not stored_record.ciphertext:
        return None
    plaintext = StorageCipher(keys.storage_key, _PURPOSE).decrypt(stored_record.ciphertext)
    if plaintext is None:
        return None
    record = deepcopy(stored_record)
    record.ClearField("ciphertext")
    record.MergeFromString(plaintext)
    return record
