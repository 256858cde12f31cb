"""Small backup files, in plaintext and encrypted."""

import hashlib
import io
from contextlib import closing

from souverix.formats.backup.encryption import create_encryptor
from souverix.formats.backup.layout import FORMAT_VERSION
from souverix.formats.backup.reader import BackupReader
from souverix.formats.backup.writer import BackupWriter
from souverix.trust.keys import EncryptionKey
from souverix.v1.backup_pb2 import Backup

BLOB = b"blob" * 100
MEMBERS = {
    "files/configuration": b"[controller]",
    "log/0-1.segment": bytes(range(256)) * 8192,
    f"blobs/{hashlib.sha256(BLOB).hexdigest()}": BLOB,
    "files/empty": b"",
}
KEY, SECOND_KEY = EncryptionKey.generate(), EncryptionKey.generate()


def build_backup(format_version: int = FORMAT_VERSION) -> bytes:
    manifest = Backup(controller="region-a-control", replica="r1", commits=7, format_version=format_version)
    manifest.create_time.FromJsonString("2027-01-02T03:04:05Z")
    writer = BackupWriter(manifest)
    data = writer.start()
    for name, content in MEMBERS.items():
        data += writer.start_member(name, len(content))
        for at in range(0, max(1, len(content)), 100_000):
            data += writer.put(content[at : at + 100_000])
    return data + writer.finish()


def encrypted(data: bytes, *keys: EncryptionKey) -> bytes:
    with closing(create_encryptor(key.public_key().public_bytes_raw() for key in keys)) as stream:
        return stream.update(data[:1000]) + stream.update(data[1000:]) + stream.update(b"")


PLAIN = build_backup()
ENCRYPTED = encrypted(PLAIN, KEY, SECOND_KEY)


def read_backup(data: bytes, key: EncryptionKey | None = None) -> dict[str, bytes]:
    reader = BackupReader(io.BytesIO(data), key)
    return {member.name: member.content(1 << 30) for member in reader.members()}
