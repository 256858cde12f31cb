"""Backup files round-trip, require the correct key, and detect corruption."""

import io
import tarfile
import threading
import tracemalloc
from contextlib import closing
from pathlib import Path

import pyrage
import pytest
from hypothesis import given
from hypothesis import strategies as st

from souverix.formats.backup.encryption import MAGIC, create_encryptor, decrypt_file
from souverix.formats.backup.keys import format_identity, format_key_file, format_recipient, parse_recipient, read_key
from souverix.formats.backup.layout import CHUNK_BYTES, FORMAT_VERSION, BackupEncrypted, InvalidBackup, file_name
from souverix.formats.backup.reader import BackupReader
from souverix.trust.errors import KeyUnreadable
from souverix.trust.keys import EncryptionKey
from tests.unit.formats.sample_backups import ENCRYPTED, KEY, MEMBERS, PLAIN, SECOND_KEY, build_backup, read_backup


def test_backup_round_trips() -> None:
    assert read_backup(PLAIN) == MEMBERS
    manifest = BackupReader(io.BytesIO(PLAIN)).manifest
    assert manifest.commits == 7
    assert file_name(manifest) == "region-a-control-r1-20270102T030405Z.tar"


def test_skipped_members_are_still_verified() -> None:
    assert [member.name for member in BackupReader(io.BytesIO(PLAIN)).members()] == [*MEMBERS]
    with pytest.raises(InvalidBackup, match="checksum mismatch in blobs/"):
        for _ in BackupReader(io.BytesIO(PLAIN.replace(b"blobblob", b"blobBlob", 1))).members():
            pass


def test_an_encrypted_backup_opens_with_its_keys_only() -> None:
    assert b"region-a-control" not in ENCRYPTED
    assert read_backup(ENCRYPTED, KEY) == MEMBERS
    assert read_backup(ENCRYPTED, SECOND_KEY) == MEMBERS
    with pytest.raises(BackupEncrypted):
        read_backup(ENCRYPTED)
    with pytest.raises(InvalidBackup, match="failed to decrypt the backup with the key"):
        read_backup(ENCRYPTED, EncryptionKey.generate())
    assert "age" not in [thread.name for thread in threading.enumerate()]


@given(st.binary(min_size=32, max_size=32))
def test_keys_use_the_age_format(raw: bytes) -> None:
    key = EncryptionKey.from_private_bytes(raw)
    public = key.public_key().public_bytes_raw()
    recipient = str(pyrage.x25519.Identity.from_str(format_identity(key)).to_public())
    assert format_recipient(public) == recipient
    assert parse_recipient(recipient) == public
    assert read_key(format_key_file(key)).public_key() == key.public_key()


def test_invalid_key_is_rejected() -> None:
    recipient = format_recipient(KEY.public_key().public_bytes_raw())
    for text in ("", "age1", recipient[:-1], format_identity(KEY), format_recipient(bytes(32))):
        with pytest.raises(KeyUnreadable):
            parse_recipient(text)
    for data in (b"", b"\xff", recipient.encode(), format_key_file(KEY) * 2):
        with pytest.raises(KeyUnreadable):
            read_key(data)


def test_memory_use_is_independent_of_backup_size(tmp_path: Path) -> None:
    piece, count = bytes(CHUNK_BYTES), 24
    tracemalloc.start()
    try:
        with (tmp_path / "large").open("w+b") as file:
            with closing(create_encryptor([KEY.public_key().public_bytes_raw()])) as stream:
                file.writelines(stream.update(content) for content in [piece] * count + [b""])
            file.seek(0)
            assert sum(map(len, decrypt_file(file, KEY))) == count * CHUNK_BYTES
        assert tracemalloc.get_traced_memory()[1] < 8 * CHUNK_BYTES
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("data", "key"), [(PLAIN, None), (ENCRYPTED, KEY)])
def test_backup_truncated_at_any_offset_is_rejected(data: bytes, key: EncryptionKey | None) -> None:
    ends = {0, 1, 11, 512, 1024, len(data) // 2, len(data) - 1, len(data) - 1024, len(data) - 1536}
    if key is None:
        ends.remove(len(data) - 1)  # tar's end marker carries no data
        ends.remove(len(data) - 1024)
    # A truncation between two members or chunks leaves everything before it intact.
    with tarfile.open(fileobj=io.BytesIO(PLAIN)) as archive:
        ends |= {entry.offset for entry in archive} if key is None else set()
    for end in ends:
        with pytest.raises(InvalidBackup):
            read_backup(data[:end], key)


def test_encrypted_backup_cannot_be_truncated_at_a_chunk_boundary_or_extended() -> None:
    # The header, a nonce, and a chunk with its tag.
    end = ENCRYPTED.index(b"\n", ENCRYPTED.index(b"\n--- ") + 1) + 1 + 16 + 64 * 1024 + 16
    for data in (ENCRYPTED[:end], ENCRYPTED + b"more"):
        with pytest.raises(InvalidBackup, match="truncated or corrupt"):
            read_backup(data, KEY)


@pytest.mark.parametrize(("data", "key"), [(PLAIN, None), (ENCRYPTED, KEY)])
def test_modified_byte_is_detected(data: bytes, key: EncryptionKey | None) -> None:
    for at in range(0, len(data) - 1024, len(data) // 101):
        changed = bytearray(data)
        changed[at] ^= 0x55
        try:
            assert read_backup(bytes(changed), key) == MEMBERS, at
        except InvalidBackup:
            continue
        # Only the padding after a member can differ, because tar ignores it.
        assert key is None, at
        assert data[at] == 0, at


def test_other_file_types_are_rejected() -> None:
    for data in (b"", b"hello", bytes(10_000), MAGIC, MAGIC + b"\xff" * 100_000):
        with pytest.raises(InvalidBackup):
            BackupReader(io.BytesIO(data), KEY)
    other = io.BytesIO()
    with tarfile.open(fileobj=other, mode="w") as archive:
        archive.addfile(tarfile.TarInfo("other"))
    with pytest.raises(InvalidBackup, match="not a backup"):
        BackupReader(other)


def test_non_text_manifest_is_rejected() -> None:
    with pytest.raises(InvalidBackup, match="its manifest cannot be parsed"):
        BackupReader(io.BytesIO(PLAIN.replace(b"region-a", b"\xffegion-a", 1)))


@pytest.mark.parametrize("version", [0, FORMAT_VERSION + 1])
def test_unsupported_backup_format_is_rejected(version: int) -> None:
    with pytest.raises(InvalidBackup, match=f"has format {version}, .* take a new backup"):
        read_backup(build_backup(version), KEY)
