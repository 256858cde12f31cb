"""A backup is read back as it was written, opens with the right key only, and no damage goes unnoticed."""

from __future__ import annotations

import hashlib
import io
import subprocess
import tarfile
from pathlib import Path

import pytest

from souverix.formats.backup.layout import PIECE_BYTES, BackupRefused, file_name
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
KEY = EncryptionKey.generate()


def written(recipient: EncryptionKey | None = None) -> tuple[bytes, BackupWriter]:
    manifest = Backup(controller="region-a-control", replica="r1", commits=7)
    manifest.create_time.FromJsonString("2027-01-02T03:04:05Z")
    writer = BackupWriter(manifest, recipient.public_key() if recipient else None)
    data = writer.begin()
    for name, content in MEMBERS.items():
        data += writer.begin_member(name, len(content))
        for at in range(0, max(1, len(content)), 100_000):
            data += writer.put(content[at : at + 100_000])
    return data + writer.finish(), writer


PLAIN, _ = written()
ENCRYPTED, WRITER = written(KEY)


def read(data: bytes, key: EncryptionKey | None = None) -> dict[str, bytes]:
    reader = BackupReader(io.BytesIO(data), key)
    return {member.name: member.content(1 << 30) for member in reader.members()}


def test_a_backup_is_read_as_it_was_written() -> None:
    assert read(PLAIN) == MEMBERS
    manifest = BackupReader(io.BytesIO(PLAIN)).manifest
    assert manifest.commits == 7
    assert file_name(manifest) == "region-a-control-r1-20270102T030405Z.tar"


def test_members_that_nobody_reads_are_verified_too() -> None:
    assert [member.name for member in BackupReader(io.BytesIO(PLAIN)).members()] == [*MEMBERS]
    with pytest.raises(BackupRefused, match="damaged in blobs/"):
        for _ in BackupReader(io.BytesIO(PLAIN.replace(b"blobblob", b"blobBlob", 1))).members():
            pass


@pytest.mark.usefixtures("outside")
def test_other_programs_can_open_and_check_a_plain_backup(tmp_path: Path) -> None:
    subprocess.run(["tar", "--extract", "--directory", tmp_path], input=PLAIN, check=True)
    assert (tmp_path / "files/configuration").read_bytes() == b"[controller]"
    subprocess.run(["sha256sum", "--check", "--quiet", "SHA256SUMS"], cwd=tmp_path, check=True)


def test_an_encrypted_backup_says_what_it_holds_and_opens_with_its_keys_only() -> None:
    manifest = BackupReader(io.BytesIO(ENCRYPTED)).manifest
    assert manifest.controller == "region-a-control"
    assert file_name(manifest).endswith(".tar.encrypted")
    assert b"[controller]" not in ENCRYPTED
    assert read(ENCRYPTED, KEY) == MEMBERS
    assert read(ENCRYPTED, WRITER.key) == MEMBERS
    with pytest.raises(
        BackupRefused, match=f"give the private key.* {manifest.encryption.recipient_key_id}"
    ):
        read(ENCRYPTED)
    with pytest.raises(BackupRefused, match="does not open the backup: it needs"):
        read(ENCRYPTED, EncryptionKey.generate())


@pytest.mark.parametrize(("data", "key"), [(PLAIN, None), (ENCRYPTED, KEY)])
def test_a_backup_that_ends_too_early_is_refused_wherever_it_ends(
    data: bytes, key: EncryptionKey | None
) -> None:
    ends = {0, 1, 11, 512, 1024, len(data) // 2, len(data) - 1, len(data) - 1024, len(data) - 1536}
    if key is None:
        ends.remove(len(data) - 1)  # tar's end marker says nothing more
        ends.remove(len(data) - 1024)
    # Between two members, or two pieces, nothing but what follows is missing.
    with tarfile.open(fileobj=io.BytesIO(PLAIN)) as archive:
        ends |= {entry.offset for entry in archive} if key is None else set()
    for end in ends:
        with pytest.raises(BackupRefused):
            read(data[:end], key)


def test_an_encrypted_backup_cannot_be_cut_off_between_two_pieces() -> None:
    begin = ENCRYPTED.index((PIECE_BYTES + 48).to_bytes(4, "big"))
    end = begin + 4 + PIECE_BYTES + 48
    with pytest.raises(BackupRefused, match="truncated"):
        read(ENCRYPTED[:end], KEY)
    marked = bytearray(ENCRYPTED[:end])
    marked[begin] |= 0x80
    with pytest.raises(BackupRefused, match="damaged, or was changed"):
        read(bytes(marked), KEY)


@pytest.mark.parametrize(("data", "key"), [(PLAIN, None), (ENCRYPTED, KEY)])
def test_a_changed_byte_is_noticed(data: bytes, key: EncryptionKey | None) -> None:
    for at in range(0, len(data) - 1024, len(data) // 101):
        changed = bytearray(data)
        changed[at] ^= 0x55
        try:
            assert read(bytes(changed), key) == MEMBERS, at
        except BackupRefused:
            continue
        # Only what tar does not use can differ: the blanks after a member.
        assert key is None, at
        assert data[at] == 0, at


def test_other_files_are_refused() -> None:
    for data in (b"", b"hello", bytes(10_000), b"SVXBACKUP1\n", b"SVXBACKUP1\n" + b"\xff" * 100):
        with pytest.raises(BackupRefused):
            BackupReader(io.BytesIO(data))
    other = io.BytesIO()
    with tarfile.open(fileobj=other, mode="w") as archive:
        archive.addfile(tarfile.TarInfo("other"))
    with pytest.raises(BackupRefused, match="not a backup"):
        BackupReader(other)


@pytest.mark.parametrize("data", [PLAIN, ENCRYPTED], ids=["plain", "encrypted"])
def test_a_manifest_that_is_no_text_is_refused(data: bytes) -> None:
    with pytest.raises(BackupRefused, match="its manifest cannot be read"):
        BackupReader(io.BytesIO(data.replace(b"region-a", b"\xffegion-a", 1)))
