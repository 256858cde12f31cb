"""Audits certificates issued offline by `souverix-controller issue-user`.

That command cannot write to the event log, so it leaves each certificate in the data directory for the leader to
record.
"""

import asyncio
import contextlib
from functools import partial
from pathlib import Path

from cryptography import x509

from controller.errors.exceptions import JournalError
from controller.eventlog.errors import LogError
from controller.fleet.audit.entries import write_audit
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.scheduling.polling import until_next_poll_s
from souverix.trust.certificates import certificate_identity, fingerprint, parse_pem, to_pem
from souverix.trust.errors import CertificateRejected
from souverix.trust.files import write_file
from souverix.v1 import audit_pb2

_PATTERN = "issued-user-*.pem"


def queue_for_audit(data_dir: Path, certificate: x509.Certificate) -> None:
    """Saves a certificate for the replica to audit. Raises `FilesUnusable` if the file cannot be written."""
    path = data_dir / _PATTERN.replace("*", fingerprint(certificate))
    write_file(path, to_pem([certificate]), private=False)


class IssuedUserAudit:
    """Records offline-issued user certificates in the audit log. Runs on the leader.

    An entry is duplicated if the process crashes after writing it but before deleting the file.
    """

    def __init__(self, replica: Replica) -> None:
        self._controller = replica.config.controller

    async def run(self, journal: Journal) -> None:
        """Audits and then deletes each certificate file, until cancelled."""
        data_dir, domain = self._controller.data_dir, self._controller.domain
        while True:
            for path in sorted(data_dir.glob(_PATTERN)):
                with contextlib.suppress(OSError, CertificateRejected, JournalError, LogError):
                    record = self._build_audit_record(parse_pem(path.read_bytes())[0])
                    await journal.submit(partial(write_audit, record=record, domain=domain))
                    path.unlink()
            await asyncio.sleep(until_next_poll_s())

    def _build_audit_record(self, certificate: x509.Certificate) -> audit_pb2.AuditRecord:
        identity = certificate_identity(certificate)
        return audit_pb2.AuditRecord(
            principal=f"controller:{self._controller.id}",
            action="certificate.issued",
            resource=f"domains/{identity.domain}/users/{identity.name}",
            source=f"souverix-controller issue-user on replica {self._controller.replica}",
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
            details={
                "bearer": identity.principal,
                "fingerprint": fingerprint(certificate),
                "valid_from": f"{certificate.not_valid_before_utc:%Y-%m-%dT%H:%M:%SZ}",
            },
        )
