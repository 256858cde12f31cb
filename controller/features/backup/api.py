"""BackupService: streams a backup of this replica to a client."""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing

import grpc

from controller.auth.caller import Caller
from controller.errors.exceptions import ServiceError
from controller.features.backup.builder import BackupBuilder
from controller.features.peers.bundles import X25519_BYTES
from controller.replica.replica import Replica
from controller.rpc.audited_calls import audit_or_log
from controller.rpc.restricted_data import check_reader
from controller.rpc.services import ServicePart
from federation.errors import InvalidField
from federation.state.data_policy import BLOBS, PAYLOADS
from souverix.formats.backup.keys import is_valid_recipient
from souverix.trust.errors import TrustError
from souverix.v1 import backup_pb2

#: Maximum backup data per response, in bytes: a quarter of the message size limit.
DATA_BYTES = 1024 * 1024


class BackupMethods(ServicePart):
    """Implements the BackupService RPCs. `new_backup` receives the recipient's public key and `with_payloads`."""

    def __init__(self, replica: Replica, new_backup: Callable[..., BackupBuilder]) -> None:
        super().__init__(replica)
        self._new_backup = new_backup
        #: Allows only one export at a time, because an export reads the entire log.
        self._export_lock = asyncio.Lock()

    async def export_backup(
        self, request: backup_pb2.ExportBackupRequest, caller: Caller
    ) -> AsyncIterator[backup_pb2.ExportBackupResponse]:
        """Creates a backup and streams it to the client.

        Raises:
            InvalidField: If the recipient's key is invalid.
            ServiceError: If another export is in progress or a file cannot be read.
        """
        self._replica.require_leader()
        # Restricting observations also restricts their blobs.
        check_reader(self._replica, caller, BLOBS)
        if not request.without_payloads:
            check_reader(self._replica, caller, PAYLOADS)
        recipient = request.recipient_public_key
        if recipient and not is_valid_recipient(recipient):
            raise InvalidField("recipient_public_key", f"must be a {X25519_BYTES}-byte X25519 public key")
        if self._export_lock.locked():
            raise ServiceError(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "BACKUP_BUSY",
                "another backup of this controller is being exported; retry when it has finished",
                retry_after_ms=5_000,
            )
        async with self._export_lock:
            try:
                backup = self._new_backup(recipient, with_payloads=not request.without_payloads)
                manifest = await backup.prepare()
                await audit_or_log(
                    self._replica,
                    caller,
                    request,
                    resource=f"controllers/{manifest.controller}",
                    message=f"{manifest.commits} commits, encryption key: {manifest.encryption.recipient or 'none'}",
                )
                yield backup_pb2.ExportBackupResponse(backup=manifest)
                hasher = hashlib.sha256()
                async with aclosing(backup.chunks()) as chunks:
                    async for chunk in chunks:
                        hasher.update(chunk)
                        for offset in range(0, len(chunk), DATA_BYTES):
                            data = chunk[offset : offset + DATA_BYTES]
                            yield backup_pb2.ExportBackupResponse(data=data)
                yield backup_pb2.ExportBackupResponse(sha256=hasher.digest())
            except (TrustError, OSError) as error:
                raise ServiceError(
                    grpc.StatusCode.FAILED_PRECONDITION,
                    "BACKUP_UNREADABLE",
                    f"failed to read data for the backup: {error}",
                ) from error
