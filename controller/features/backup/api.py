"""BackupService: sends a backup of this replica. `making.py` makes it."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing

import grpc

from controller.auth.caller import Caller
from controller.errors.exceptions import ServiceError
from controller.features.backup.making import BackupMaker
from controller.features.peers.bundles import X25519_BYTES
from controller.replica.replica import Replica
from controller.rpc.audited_calls import audit_or_log
from controller.rpc.restricted_data import check_reader
from controller.rpc.services import ServicePart
from federation.errors import InvalidField
from federation.state.data_policy import BLOBS, PAYLOADS
from souverix.formats.backup.keys import is_recipient
from souverix.trust.errors import TrustError
from souverix.v1 import backup_pb2

#: Most bytes of a file in one message: a quarter of the largest message.
DATA_BYTES = 1024 * 1024


class BackupMethods(ServicePart):
    """The backups of one replica. `new_backup` takes the recipient's public key, and whether payloads are included."""

    def __init__(self, replica: Replica, new_backup: Callable[..., BackupMaker]) -> None:
        super().__init__(replica)
        self._new_backup = new_backup
        #: One at a time: each reads the whole log.
        self._making = asyncio.Lock()

    async def export_backup(
        self, request: backup_pb2.ExportBackupRequest, caller: Caller
    ) -> AsyncIterator[backup_pb2.ExportBackupResponse]:
        """Makes a backup and sends it.

        Raises `InvalidField` if the recipient's key is invalid, and `ServiceError` if another backup is being sent or a
        file cannot be read.
        """
        self._replica.require_leader()
        check_reader(self._replica, caller, BLOBS)  # Who keeps observations keeps their blobs.
        if not request.without_payloads:
            check_reader(self._replica, caller, PAYLOADS)
        recipient = request.recipient_public_key
        if recipient and not is_recipient(recipient):
            raise InvalidField("recipient_public_key", f"is no X25519 key of {X25519_BYTES} bytes")
        if self._making.locked():
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "BACKUP_BUSY",
                "another backup of this controller is being sent; try again when it is complete",
                retry_after_ms=5_000,
            )
        async with self._making:
            try:
                backup = self._new_backup(recipient, with_payloads=not request.without_payloads)
                manifest = await backup.begin()
                await audit_or_log(
                    self._replica,
                    caller,
                    request,
                    resource=f"controllers/{manifest.controller}",
                    message=f"{manifest.commits} commits, for key {manifest.encryption.recipient or 'none'}",
                )
                yield backup_pb2.ExportBackupResponse(backup=manifest)
                hasher = hashlib.sha256()
                async with aclosing(backup.pieces()) as pieces:
                    async for piece in pieces:
                        hasher.update(piece)
                        for offset in range(0, len(piece), DATA_BYTES):
                            data = piece[offset : offset + DATA_BYTES]
                            yield backup_pb2.ExportBackupResponse(data=data)
                yield backup_pb2.ExportBackupResponse(sha256=hasher.digest())
            except (TrustError, OSError) as error:
                raise ServiceError(
                    grpc.StatusCode.FAILED_PRECONDITION,
                    "BACKUP_UNREADABLE",
                    f"a part of the backup cannot be read: {error}",
                ) from error
