"""Rejects a new domain secret that no node could read, or that a stolen controller might: checks of `rules.py`."""

from __future__ import annotations

from google.protobuf.message import Message

from controller.fleet import recovery
from controller.rpc.rules.change import FactChange
from controller.rpc.template_checks import configurations_in
from federation.errors import InvalidWrite
from souverix.trust.documents import document_of
from souverix.trust.secret_values import PREFIX, Names, domain_of, key_name_of, secrets_in


def check_domains(change: FactChange) -> None:
    """Raises `InvalidWrite` for a new secret of a domain in another branch.

    A domain that is retired, or not known here, passes: a site that has moved keeps the secrets of its former domain.
    """
    tree, here = change.after.state.authority, change.key.domain
    for names, text in sorted(_secrets_of(change.new) - _secrets_of(change.old)):
        domain = domain_of(key_name_of(text))
        is_related = tree.is_within(here, domain) or tree.is_within(domain, here)
        if domain in tree.records and not is_related:
            raise InvalidWrite(
                f"the secret {'.'.join(names)[:80]} is for the nodes of domain {domain}: set it again for {here}",
                field="configuration",
            )


def check_recovery_mode(change: FactChange) -> None:
    """Raises `InRecoveryMode` for a new domain secret: its key may be one that an excluded controller holds."""
    secrets = _secrets_of(change.new)
    if secrets and any(key_name_of(text) for _, text in secrets - _secrets_of(change.old)):
        after = change.after
        recovery.require_not_recovering(after.state, after.identity, "accept new domain secrets")


def _secrets_of(declared: Message | None) -> set[tuple[Names, str]]:
    if declared is None or PREFIX.encode() not in declared.SerializeToString():
        return set()
    documents = (document_of(each) for _, each in configurations_in(declared))
    return {secret for document in documents for secret in secrets_in(document)}
