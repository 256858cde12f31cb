"""A replica with a log, blobs and payloads to back up."""

import uuid
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.config.sections import BackupSection, ControllerConfig, ControllerSection, TrustSection
from controller.content.blobs import BlobStore
from controller.eventlog.port import NONCE_BYTES, Log
from controller.eventlog.sqlite_log import SqliteLog
from controller.features.backup.builder import BackupSources
from controller.pki.signing import Ed25519Signer
from controller.replica.replica import Replica
from controller.sync.links import Links
from souverix.formats.backup.keys import format_recipient
from souverix.payloads.files import PayloadStore
from souverix.trust.keys import EncryptionKey

OWN, OTHER = EncryptionKey.generate(), EncryptionKey.generate()


@pytest.fixture
async def sources(tmp_path: Path) -> AsyncIterator[BackupSources]:
    """A replica that does not run, with three commits."""
    signer = Ed25519Signer.generate()
    signer.save(tmp_path / "key.pem")
    config = ControllerConfig(
        ControllerSection("a-control", "a", tmp_path),
        TrustSection(signer.public_key.hex(), tmp_path / "key.pem"),
        backup=BackupSection(encrypt_to=format_recipient(OWN.public_key().public_bytes_raw())),
    )
    log = SqliteLog(tmp_path / "log.sqlite", uuid.uuid4().hex)
    await log.open(bytes(NONCE_BYTES))
    await append(log, b"one", b"two", b"three")
    replica = Replica(config, log, signer, Links())
    await replica.continuity.open()
    payloads = PayloadStore(tmp_path / "payloads", 1 << 20)
    yield BackupSources(replica, BlobStore(tmp_path / "values"), payloads, None)
    await log.close()


async def append(log: Log, *commits: bytes) -> None:
    lease = await log.campaign("r1", 1.0)
    for commit in commits:
        await log.append(lease.leadership, await log.head(), commit)
    await lease.release()
