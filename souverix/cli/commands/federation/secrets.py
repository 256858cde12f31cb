"""Lists secrets, and warns about the secrets that a retired, revoked or moved controller can still decrypt."""

from __future__ import annotations

from typing import Any

from souverix.cli import listing, options, verbs
from souverix.cli.output.table import Wide
from souverix.cli.results import Columns, cell
from souverix.cli.session import Session
from souverix.client.errors import ApiError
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
def list_secrets(session: Session, **option_values: Any) -> None:
    """List the secret fields in policies and rollouts. Values are not shown.

    KEY REPLACED marks a secret encrypted with an old key, which a retired, revoked or moved controller may still have.
    If KEY LOST is unknown, query the controller of the secret's domain.

    \b
    souverixctl get secrets --domain region-a
    """
    listing.send_list(
        session, secret_pb2.ListSecretsRequest(), option_values, COLUMNS, "no secrets"
    )


def warn_about_exposed_secrets(session: Session, departing_id: str) -> None:
    """Warns about the secrets that a domain or controller can decrypt before it is retired, revoked or moved."""
    request = secret_pb2.ListSecretsRequest(readable_by=departing_id)
    try:
        secrets = listing.fetch_list(session, request, 0).secrets
    except ApiError as error:  # A failed lookup must not block the revocation.
        session.output.warn(
            f"failed to list the secrets that {departing_id} can read: {error.message}"
        )
        return
    for secret in secrets:
        session.output.warn(
            f"{departing_id} may still be able to read secret {secret.field} in {secret.resource}"
        )
    if secrets:
        session.output.note(
            f"the encryption keys are rotated after this change; unless you trust {departing_id}, change "
            "these secrets afterwards. Domains where you have no role may contain more affected "
            "secrets; see: souverixctl get secrets"
        )
