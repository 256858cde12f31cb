"""Lists secrets, and warns about the secrets that a retired, revoked or moved controller can still decrypt."""

from collections import Counter
from typing import Any

from souverix.cli import listing, options, verbs
from souverix.cli.output.table import Wide
from souverix.cli.results import Columns, cell
from souverix.cli.session import Session
from souverix.client.errors import ApiError
from souverix.formatting import format_count
from souverix.settings.options import option
from souverix.v1 import secret_pb2

COLUMNS: Columns = {
    "RESOURCE": "resource",
    "FIELD": "field",
    "IN USE": lambda secret: "no" if secret.removed else "yes",
    "EXPOSED": "exposed",
    "KEY REPLACED": "key_replaced",
    "KEY LOST": lambda secret: cell(secret, "key_lost") or "unknown",
    Wide("KEY"): "key",
    Wide("ID"): "id",
}

#: Limits the list that precedes a revocation, so that a thief cannot delay it by writing many pages of secrets.
MAX_LISTED_SECRETS = 1000

_DISK_CONTENTS = (
    "its signing and TLS keys, and its CA key unless that is offline or in an HSM",
    "the credentials in its configuration, such as those for etcd, webhooks, proxies and an HSM",
    "the secrets of upstream domains, including those that you have no permission to list",
    "the nodes, overrides, policies, user names and roles of its ancestors and its subtree, with "
    "their history and all plaintext configuration",
    "its subtree's audit log, and its stored payloads and SBOMs",
    "control of any node that still trusts it, and so access to that node's own secrets",
)


@verbs.get.command("secrets")
@options.scope_options
@option("--exposed", "List only unchanged secrets that a revoked controller could read, including removed ones.")
@listing.options(secret_pb2.ListSecretsRequest)
def list_secrets(session: Session, **option_values: Any) -> None:
    """List the secret fields in policies, jobs and node overrides. Values are not shown.

    KEY REPLACED marks a secret encrypted with an old key, which a retired, revoked or moved controller may still have.
    If KEY LOST is unknown, query the controller of the secret's domain.

    \b
    souverixctl get secrets --domain region-a
    """
    empty_text = "no exposed secrets" if option_values["exposed"] else "no secrets"
    listing.send_list(session, secret_pb2.ListSecretsRequest(), option_values, COLUMNS, empty_text)


def warn_about_exposed_disk(session: Session, controller: str) -> None:
    """Lists the secrets and the other data on the disk of a controller that is about to be revoked."""
    warn_about_exposed_secrets(session, controller)
    session.output.warn(f"if the disk of {controller} was stolen, the thief also has:")
    for category in _DISK_CONTENTS:
        session.output.note(f"  - {category}", "")
    session.output.note(
        "to list the secrets that are left to change, run at the root: souverixctl get secrets --exposed"
    )


def warn_about_exposed_secrets(session: Session, departing_id: str) -> None:
    """Warns about the secrets that a domain or controller can decrypt before it is retired, revoked or moved."""
    request = secret_pb2.ListSecretsRequest(readable_by=departing_id)
    try:
        reply = listing.fetch_list(session, request, MAX_LISTED_SECRETS)
    except ApiError as error:  # A failed lookup must not block the revocation.
        session.output.warn(f"failed to list the secrets that {departing_id} can read: {error.message}")
        return
    removed_counts = Counter[tuple[str, str]]()
    for secret in reply.secrets:
        removed_counts[secret.resource, secret.field] += secret.removed
    for (resource, field), count in removed_counts.items():
        history = f" ({format_count(count, 'removed value')})" if count else ""
        session.output.warn(f"{departing_id} may still be able to read secret {field} in {resource}{history}")
    if reply.next_page_token:
        session.output.warn(f"only the first {MAX_LISTED_SECRETS} secret values are listed")
    if reply.secrets:
        session.output.note(
            f"the encryption keys are rotated after this change; unless you trust {departing_id}, change "
            "these secrets afterwards. Domains where you have no role may contain more affected "
            "secrets; see: souverixctl get secrets"
        )
