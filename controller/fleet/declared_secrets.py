"""Finds the secrets in policies and node overrides."""

from collections.abc import Callable, Iterator

from controller.fleet.revisions.history import PolicyHistory, read_policy_history
from controller.fleet.state_view import get_resource_name
from federation.state.state import FederationState
from souverix.trust.documents import struct_to_document
from souverix.trust.secret_values import compute_secret_id, find_key_names, iter_secrets, parse_key_name
from souverix.v1.node_pb2 import DesiredState
from souverix.v1.policy_pb2 import PolicySpec
from souverix.v1.secret_pb2 import Secret


def iter_spec_secrets(spec: PolicySpec | DesiredState) -> Iterator[tuple[str, str]]:
    """Yields a (field, ciphertext) pair for each secret in `spec`. Fields have the form "sip:db.password"."""
    for component in sorted(spec.components):
        for path, ciphertext in iter_secrets(struct_to_document(spec.components[component].configuration)):
            yield f"{component}:{'.'.join(path)}", ciphertext


def find_replaced_secrets(history: PolicyHistory, secrets: set[tuple[str, str]]) -> dict[str, int]:
    """Finds the secrets whose value was changed by a later revision of a policy.

    `secrets` contains (field, ciphertext) pairs. Returns a mapping from each changed field to the time, in milliseconds
    since the epoch, of the latest revision that has a different value.
    """
    if not secrets:
        return {}
    seen_secrets: set[tuple[str, str]] = set()
    replaced_ms: dict[str, int] = {}
    for revision in reversed(history.revisions):
        if revision.is_approved and not (revision.is_loser or revision.is_sidelined):
            declared_secrets = set(iter_spec_secrets(revision.spec))
            for field in dict(seen_secrets - declared_secrets).keys() & dict(declared_secrets).keys():
                replaced_ms[field] = revision.time_ms
            seen_secrets |= declared_secrets & secrets
    return replaced_ms


def find_restored_secrets(history: PolicyHistory, spec: PolicySpec) -> list[str]:
    """Returns the sorted fields in which an edit to `spec` would bring back a secret that was replaced."""
    added_secrets = set(iter_spec_secrets(spec)).difference(iter_spec_secrets(history.spec) if history.spec else ())
    return sorted(find_replaced_secrets(history, added_secrets))


def secrets_in_domain(state: FederationState, domain: str) -> Iterator[Secret]:
    """Yields the secrets in a domain's policies. See `iter_subject_secrets`."""
    for subject in list_secret_holders(state, domain):
        yield from iter_subject_secrets(state, domain, subject, lambda _: True)


def list_secret_holders(state: FederationState, domain: str) -> list[str]:
    """Returns the subjects in a domain that can contain secrets: all policies, including deleted ones."""
    return sorted(state.iter_subjects(domain, "policies"))


def iter_subject_secrets(
    state: FederationState, domain: str, subject: str, matches_key: Callable[[str], bool]
) -> Iterator[Secret]:
    """Yields the secrets in a policy, filtered by calling `matches_key` on the encryption key name.

    Includes a policy's current and stable revisions, which can still be delivered after the policy is edited.
    """
    matching_specs = (
        spec
        for spec in _read_specs(state, domain, subject)
        if any(map(matches_key, find_key_names(spec.SerializeToString())))
    )
    for field, ciphertext in dict.fromkeys(secret for spec in matching_specs for secret in iter_spec_secrets(spec)):
        if (key := parse_key_name(ciphertext)) and matches_key(key):
            yield Secret(
                resource=get_resource_name(domain, subject),
                domain=domain,
                field=field,
                id=compute_secret_id(ciphertext),
                key=key,
            )


def _read_specs(state: FederationState, domain: str, subject: str) -> list[PolicySpec]:
    history = read_policy_history(state, domain, subject.partition("/")[2])
    revisions = dict.fromkeys((history.latest, history.current, history.stable))
    return [revision.spec for revision in revisions if revision is not None]
