"""Warns when a secret or node is placed in a domain whose data replicates to child controllers."""

from contextlib import suppress

from souverix.cli.session import Session
from souverix.client.errors import ClientError
from souverix.v1 import domain_pb2


def warn_about_child_controllers(session: Session, domain: str, data: str) -> None:
    """Warns if a domain has or awaits child controllers. `data` names what they can read, such as "secrets"."""
    request = domain_pb2.ListDomainsRequest(domain=domain)
    with suppress(ClientError):  # The advice is not worth failing a write for.
        if any(
            child.spec.parent == domain and child.HasField("controller")
            for child in session.connection.call(request).domains
        ):
            session.output.warn(
                f"every controller downstream of {domain} can read this domain's {data}; use a leaf "
                "domain to limit what a stolen controller exposes"
            )
