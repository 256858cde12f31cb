"""Initializes the root domain's `certificate_authority` record from the configured CA file.

Once the record exists, it takes precedence over the file, and only a CA rotation changes it
(`controller.features.rotation`).
"""

import asyncio
from functools import partial

from controller.fleet.audit.entries import write_audit
from controller.fleet.trust import audit_record, read_domain_trust, trust_key
from controller.pki.ca_files import read_ca_file, unpublished_file
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from federation.writes.proposal import Proposal
from souverix.internal.v1.records_pb2 import CertificateAuthority


async def publish_root_ca_if_missing(replica: Replica, journal: Journal) -> None:
    """Publishes the root domain's CA if the log has none. Raises `ConfigError` and journal errors."""
    if file := unpublished_file(replica.config, replica.state):
        certificates = await asyncio.to_thread(read_ca_file, file, replica.credentials)
        ca_record = CertificateAuthority(domain=file.domain, certificates=certificates)
        await journal.submit(partial(_write_initial_ca, ca_record=ca_record))


def _write_initial_ca(proposal: Proposal, ca_record: CertificateAuthority) -> None:
    if read_domain_trust(proposal, ca_record.domain) is None:
        principal = f"controller:{proposal.identity.controller}"
        proposal.write(*trust_key(ca_record.domain), ca_record, principal=principal)
        record = audit_record(ca_record, principal, "configuration")
        write_audit(proposal, record, domain=proposal.identity.domain)
