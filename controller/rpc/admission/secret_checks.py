"""Admission checks that reject a new domain secret if no node could read it or a compromised controller might."""

from google.protobuf.message import Message

from controller.fleet.awaiting_domains import require_joined
from controller.fleet.secret_history import build_secrets_record
from controller.rpc.admission.change import RecordChange
from controller.rpc.template_checks import find_configurations
from federation.errors import InvalidWrite
from federation.events.aspects import SECRETS_ADDED
from federation.state.recovery import Action
from souverix.trust.documents import struct_to_document
from souverix.trust.secret_values import (
    PREFIX,
    REDACTED_PREFIX,
    SecretPath,
    iter_secrets,
    parse_key_domain,
    parse_key_name,
)


def check_domains(change: RecordChange) -> None:
    """Raises `InvalidWrite` for a new secret that is encrypted for a domain in another branch of the tree.

    Retired and unknown domains are allowed, because a site that has moved keeps the secrets of its former domain.
    Raises `WrongState` if the domain of the secret's key or of its resource awaits its controller.
    """
    tree, target_domain = change.after.state.authority, change.key.domain
    for field_path, ciphertext in sorted(_collect_secrets(change.new) - _collect_secrets(change.old)):
        domain = parse_key_domain(parse_key_name(ciphertext))
        for affected_domain in (domain, target_domain):
            require_joined(tree, affected_domain, f"set secret {'.'.join(field_path)[:80]}")
        is_related = tree.is_within(target_domain, domain) or tree.is_within(domain, target_domain)
        if domain in tree.records and not is_related:
            raise InvalidWrite(
                f"secret {'.'.join(field_path)[:80]} is encrypted for domain {domain}; set the secret "
                f"again for domain {target_domain}",
                field="configuration",
            )


def check_not_redacted(change: RecordChange) -> None:
    """Raises `InvalidWrite` if the change would store a watch's placeholder instead of a secret."""
    for field_path, value in sorted(_collect_secrets(change.new)):
        if value.startswith(REDACTED_PREFIX):
            raise InvalidWrite(
                f"secret {'.'.join(field_path)[:80]} is a placeholder from a watch; get the resource to "
                "obtain the encrypted value",
                field="configuration",
            )


def check_recovery_mode(change: RecordChange) -> None:
    """Raises `InRecoveryMode` if the change adds a domain secret while the controller is recovering from a restore.

    During recovery, the encryption key may still be known to a controller that has been excluded from the federation.
    """
    secrets = _collect_secrets(change.new)
    if secrets and any(parse_key_name(ciphertext) for _, ciphertext in secrets - _collect_secrets(change.old)):
        change.after.recovery.require(Action.ACCEPT_CIPHERTEXT)


def record_secrets(change: RecordChange) -> None:
    """Records the domain secrets that a change adds, so that they can be listed after they have been removed."""
    if entry := build_secrets_record(change.key, change.old, change.new):
        subject, record = entry
        change.context.write(change.key.domain, subject, SECRETS_ADDED, record)


def _collect_secrets(spec: Message | None) -> set[tuple[SecretPath, str]]:
    if spec is None or PREFIX.encode() not in spec.SerializeToString():
        return set()
    documents = (struct_to_document(configuration) for configuration in find_configurations(spec))
    return {secret for document in documents for secret in iter_secrets(document)}
