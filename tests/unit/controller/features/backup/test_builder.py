"""Tests the contents of a backup."""

import io
from dataclasses import replace
from pathlib import Path

from controller.config.referenced_files import list_referenced_files
from controller.config.sections import BackupSection, CaSection, TlsSection
from controller.features.backup.builder import BackupBuilder, BackupSources
from souverix.formats.backup.reader import BackupReader
from souverix.payloads.files import RETAINED
from souverix.trust.documents import sha256_digest
from souverix.trust.keys import EncryptionKey
from tests.unit.controller.features.backup.backup_sources import OTHER, OWN, append, sources

__all__ = ["sources"]


async def members(maker: BackupBuilder, key: EncryptionKey | None) -> dict[str, bytes]:
    await maker.prepare()
    file = io.BytesIO(b"".join([piece async for piece in maker.chunks()]))
    return {member.name: member.content(1 << 20) for member in BackupReader(file, key).members()}


async def test_secrets_are_encrypted_only_to_the_configured_key(sources: BackupSources) -> None:
    secret = "files/trust.signing_key"
    assert secret in await members(BackupBuilder(sources), OWN)
    public_key = OTHER.public_key().public_bytes_raw()
    assert secret not in await members(BackupBuilder(sources, public_key), OTHER)
    config = replace(sources.replica.config, backup=BackupSection())
    sources.replica.config = config
    plain = BackupBuilder(sources)
    [left_out] = (await plain.prepare()).omissions
    assert left_out.subject == "trust.signing_key"
    assert secret not in await members(plain, None)


async def test_backup_for_a_replica_excludes_configured_ca_tls_and_signing_keys(
    sources: BackupSources, tmp_path: Path
) -> None:
    sources.replica.config = replace(
        sources.replica.config,
        tls=TlsSection(directory=str(tmp_path / "tls")),
        ca=CaSection(directory=str(tmp_path / "ca"), passphrase_file=str(tmp_path / "passphrase")),
    )
    secrets = [file for file in list_referenced_files(sources.replica.config) if file.is_secret]
    for file in secrets:
        file.path.parent.mkdir(exist_ok=True)
        file.path.write_text("{}")

    full_backup = await BackupBuilder(sources).prepare()
    assert {"ca.key", "ca.passphrase_file", "tls.certificate"} <= set(full_backup.files)
    recipient = OTHER.public_key().public_bytes_raw()
    replica_backup = await BackupBuilder(sources, recipient, replica_files={}).prepare()
    assert list(replica_backup.files) == ["keys.shared"]


async def test_corrupt_file_on_disk_does_not_fail_the_backup(sources: BackupSources, tmp_path: Path) -> None:
    good, bad = b"good", b"bad"
    for data in (good, bad):
        await sources.blobs.put(sha256_digest(data), data)
        draft = sources.payloads.open_partial(sha256_digest(data))
        draft.append(data, len(data))
        sources.payloads.finish(draft, RETAINED)
        draft.close()
    name = sha256_digest(bad).removeprefix("sha256:")
    for path in (tmp_path / "values" / name[:2] / name, tmp_path / "payloads" / RETAINED / name):
        path.write_bytes(b"rot")
    found = await members(BackupBuilder(sources), OWN)
    assert [data for name, data in found.items() if name.startswith("blobs/")] == [good]
    assert [data for name, data in found.items() if name.startswith("payloads/")] == [good]


async def test_backup_contains_the_log_as_of_its_start(sources: BackupSources) -> None:
    maker, log = BackupBuilder(sources), sources.replica.log
    manifest = await maker.prepare()
    head = await log.head()
    assert (manifest.commits, manifest.log_hash) == (3, head.hash)
    await append(log, b"four")
    file = io.BytesIO(b"".join([piece async for piece in maker.chunks()]))
    [segment] = [m.name for m in BackupReader(file, OWN).members() if m.name.startswith("log/")]
    assert segment == f"log/{0:016x}-{3:016x}-{head.hash.hex()}.segment"


async def test_stray_file_among_payloads_does_not_fail_the_backup(sources: BackupSources, tmp_path: Path) -> None:
    (tmp_path / "payloads" / RETAINED).mkdir(parents=True, exist_ok=True)
    (tmp_path / "payloads" / RETAINED / ".nfs0001").touch()
    found = await members(BackupBuilder(sources), OWN)
    assert not [name for name in found if name.startswith("payloads/")]
