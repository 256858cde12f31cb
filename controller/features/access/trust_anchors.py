"""Begins the fact `certificate_authority` of a domain from the file that the settings name.

Once the log has the fact, the log counts, and only a rotation changes it (`controller.features.rotation`).
"""

from __future__ import annotations

import asyncio
from functools import partial

from controller.fleet.audit.entries import write_audit
from controller.fleet.trust import audit_record, trust_key, trust_of
from controller.pki.authority_files import position_of, read_authorities, unpublished_files
from controller.replica.children import refused_children
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from federation.writes.proposal import Proposal
from souverix.internal.v1.facts_pb2 import CertificateAuthority


async def publish_missing(replica: Replica, journal: Journal) -> None:
    """Publishes the authorities of which the log has none. Raises `ConfigError` and journal errors."""
    config, state, credentials = replica.config, replica.state, replica.credentials
    # A refused child must not state the authority of the domain that owns its id.
    refused = refused_children(config, state)
    foreign = {child.domain for child in config.children if child.controller in refused}
    for file in unpublished_files(config, state):
        if file.domain in foreign or file.domain not in state.authority.records:
            continue
        # Without TLS, there are no trusted certificates to verify the authority against.
        own = config.controller.domain
        place = position_of(file.domain, own, credentials, state) if credentials else None
        certificates = await asyncio.to_thread(read_authorities, file, place)
        fact = CertificateAuthority(domain=file.domain, certificates=certificates)
        await journal.submit(partial(_begin, fact=fact))


def _begin(proposal: Proposal, fact: CertificateAuthority) -> None:
    if trust_of(proposal, fact.domain) is None:
        principal = f"controller:{proposal.identity.controller}"
        proposal.write(*trust_key(fact.domain), fact, principal=principal)
        record = audit_record(fact, principal, "configuration")
        write_audit(proposal, record, domain=proposal.identity.domain)
