"""TLS settings for connections to the parent controller."""

from contextlib import suppress

from controller.fleet.trust import resolve_issuer_chain, trust_on_path
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import utc_now
from souverix.trust.anchors import get_ca_refs
from souverix.trust.certificates import verify_ca_chain
from souverix.trust.channels import ClientTls
from souverix.trust.errors import CertificateRejected
from souverix.trust.files import Credentials


def tls_to_parent(replica: Replica) -> ClientTls | None:
    """Returns the current TLS settings for connections to the parent, or None if TLS is disabled."""
    return build_parent_tls(replica, replica.credentials.current) if replica.credentials else None


def build_parent_tls(replica: Replica, credentials: Credentials) -> ClientTls:
    """Returns the TLS settings with which `credentials` connect to the domain one level up in their chain.

    The CAs in the event log are pinned too, because the log can have an ancestor's replacement before the chain does.
    """
    own_cas = credentials.ca_chain
    for trust in trust_on_path(replica.state, credentials.identity.domain):
        ca = next(iter(trust.certificates), None)
        if ca and ca not in own_cas and trust.record.domain != credentials.identity.domain:
            with suppress(CertificateRejected):
                chain = (ca, *resolve_issuer_chain(replica.state, ca, own_cas))
                credentials.pins.learn(get_ca_refs(verify_ca_chain(chain, credentials.roots, utc_now())))
    return ClientTls.from_credentials(credentials, credentials.controller_name(levels_up=1))
