"""Lists the secrets of domains, and says which of them a controller can read when it leaves."""

from __future__ import annotations

from typing import Any

from souverix.cli import listing, options, verbs
from souverix.cli.output.table import Wide
from souverix.cli.results import Columns, cell
from souverix.cli.session import Session
from souverix.client.errors import Refused
from souverix.v1 import secret_pb2

COLUMNS: Columns = {
    "RESOURCE": "resource",
    "FIELD": "field",
    "KEY REPLACED": "key_replaced",
    "KEY LOST": lambda secret: cell(secret, "key_lost") or "unknown",
    Wide("KEY"): "key",
    Wide("ID"): "id",
}


@verbs.get.command("secrets")
@options.scope_options
@listing.options(secret_pb2.ListSecretsRequest)
def list_secrets(session: Session, **given: Any) -> None:
    """List the secret fields of policies and rollouts, without their values.

    If the key of a secret is replaced, a controller that was retired, revoked or moved may be able to read it.
    If KEY LOST is unknown, ask the controller of the secret's domain.

    \b
    souverixctl get secrets --domain region-a
    """
    listing.send_list(session, secret_pb2.ListSecretsRequest(), given, COLUMNS, "no secrets")


def warn_of_secrets(session: Session, leaving: str) -> None:
    """Names the secrets whose keys a domain or a controller takes along. Call it before it leaves."""
    request = secret_pb2.ListSecretsRequest(readable_by=leaving)
    try:
        secrets = listing.fetch_list(session, request, 0).secrets
    except Refused as error:  # This must not keep anybody from locking a controller out.
        session.output.warn(f"it is unknown which secrets {leaving} can read: {error.message}")
        return
    for secret in secrets:
        session.output.warn(
            f"{leaving} may still read the secret {secret.field} of {secret.resource}"
        )
    if secrets:
        session.output.note(
            "once it has left, the keys are replaced: then give these secrets new values, unless you trust it. Domains "
            "in which you have no role may have more; see: souverixctl get secrets"
        )
