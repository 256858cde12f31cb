"""Lists every domain secret that a resource has ever contained, and finds those that a revoked controller exposed.

Each write that adds a secret also stores a `SecretsAdded` record. These records are never pruned, and a scan of them
does not have to read any revision or node that has no secret.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache, partial

from controller.fleet.declared_secrets import iter_spec_secrets, iter_subject_secrets, list_secret_holders
from controller.fleet.secret_keys import compute_revocation_digest, find_unexposed_key_names
from controller.fleet.state_view import get_resource_name
from controller.fleet.twin.node import find_node
from federation.events.aspects import (
    DESIRED_STATE,
    EXISTENCE,
    PLACEMENT,
    POLICY,
    POLICY_HISTORY,
    POLICY_REVISION,
    RETIREMENT,
    ROLLOUT_DECISION_LOG,
    SECRET_KEY,
    SECRETS_ADDED,
    SITE_CLEARANCE,
    STREAM_REVOKED,
)
from federation.events.identifiers import Aspect, Key
from federation.state.scan import StateScan
from federation.state.state import FederationState
from souverix.internal.v1.records_pb2 import SecretsAdded
from souverix.trust.secret_values import PREFIX, compute_secret_id, parse_key_domain, parse_key_name
from souverix.v1.node_pb2 import DesiredState
from souverix.v1.policy_pb2 import PolicySpec
from souverix.v1.secret_pb2 import Secret

#: The aspects on which a `SecretScan` depends, besides the domain tree and signing keys.
SCANNED_ASPECTS: tuple[Aspect, ...] = (
    DESIRED_STATE,
    EXISTENCE,
    PLACEMENT,
    POLICY,
    POLICY_HISTORY,
    POLICY_REVISION,
    RETIREMENT,
    ROLLOUT_DECISION_LOG,
    SECRET_KEY,
    SECRETS_ADDED,
    SITE_CLEARANCE,
    STREAM_REVOKED,
)

#: A secret's field, ID and key name.
_Value = tuple[str, str, str]

#: A record that can contain secrets.
_Holder = PolicySpec | DesiredState


def build_secrets_record(key: Key, old: _Holder | None, new: _Holder | None) -> tuple[str, SecretsAdded] | None:
    """Returns the subject and body of the record for a change of `key`, or None if it adds no domain secret."""
    values = _find_values(new)
    if not values or not (added_values := values - _find_values(old)):
        return None
    record = SecretsAdded(subject=key.subject)
    for field, secret_id, key_name in sorted(added_values):
        record.values.add(field=field, id=secret_id, key=key_name)
    digest = hashlib.sha256(record.SerializeToString()).hexdigest()[:16]
    return f"secrets/{key.subject.partition('/')[2]}.{digest}", record


def _find_values(body: _Holder | None) -> set[_Value]:
    """Returns the domain secrets in a policy or node override."""
    if body is None or PREFIX.encode() not in body.SerializeToString():
        return set()
    return {
        (field, compute_secret_id(ciphertext), key_name)
        for field, ciphertext in iter_spec_secrets(body)
        if (key_name := parse_key_name(ciphertext))
    }


class SecretScan:
    """One pass over current and former secrets. It caches the state of keys, so do not keep it."""

    def __init__(self, state: FederationState) -> None:
        self._state = state
        self._get_digest = cache(partial(compute_revocation_digest, state))
        self._get_unexposed_names = cache(partial(find_unexposed_key_names, state))
        #: For each active domain, the retired domains whose nearest active ancestor it is.
        self._retired_domains: dict[str, list[str]] = defaultdict(list)
        tree = state.authority
        for domain in tree.retired:
            if path := [name for name in tree.get_path(domain) or () if name in tree.records]:
                self._retired_domains[path[-1]].append(domain)

    def iter_batches(self, domain: str) -> Iterator[list[Secret]]:
        """Yields the secrets of each resource in a domain, and in the retired domains that it has outlived.

        Every read yields a list, which may be empty, so that the caller can pause.
        """
        state = self._state
        for owner in (domain, *self._retired_domains[domain]):
            recorded: dict[str, set[_Value]] = {subject: set() for subject in list_secret_holders(state, owner)}
            for subject in state.iter_subjects(owner, "secrets"):
                for write in StateScan(state).siblings(Key(owner, subject, SECRETS_ADDED)):
                    record = write.body()
                    recorded.setdefault(record.subject, set()).update(
                        (value.field, value.id, value.key) for value in record.values
                    )
                yield []
            for subject, values in recorded.items():
                yield self._describe(owner, subject, values)

    def _describe(self, domain: str, subject: str, recorded: set[_Value]) -> list[Secret]:
        in_use = self._find_values_in_use(domain, subject, recorded)
        values = recorded | in_use
        exposed = {value for value in values if self.is_key_exposed(domain, value[2])}
        changed_fields = self._find_changed_fields(domain, values - exposed)
        secrets = []
        for value in sorted(values):
            field, secret_id, key_name = value
            secrets.append(
                Secret(
                    resource=get_resource_name(domain, subject),
                    domain=domain,
                    field=field,
                    id=secret_id,
                    key=key_name,
                    removed=value not in in_use,
                    exposed=value in exposed and (value in in_use or field not in changed_fields),
                )
            )
        return secrets

    def _find_changed_fields(self, domain: str, unexposed: Iterable[_Value]) -> set[str]:
        # A descendant's key does not count, because the thief could have created that descendant.
        return {
            field
            for field, _, key_name in unexposed
            if self._state.authority.is_within(domain, parse_key_domain(key_name))
        }

    def _find_values_in_use(self, domain: str, subject: str, recorded: set[_Value]) -> set[_Value]:
        state, state_view = self._state, StateScan(self._state)
        if subject.startswith("nodes/"):
            node = find_node(state_view, subject, domain)
            if node is not None and node.placement.domain in state.authority.records:
                values = _find_values(DESIRED_STATE.read(state_view, node.placement.domain, subject))
                # The secrets that a node received after a move belong to its new domain.
                return values if node.placement.domain == domain else values & recorded
        elif subject.startswith("policies/") and domain in state.authority.records:
            secrets = iter_subject_secrets(state, domain, subject, lambda _: True)
            return {(secret.field, secret.id, secret.key) for secret in secrets}
        return set()

    def is_key_exposed(self, domain: str, key_name: str) -> bool:
        """Returns whether a revoked controller could use the key with which a secret in `domain` was encrypted."""
        key_domain = parse_key_domain(key_name)
        if self._get_digest(domain) and key_domain not in self._state.authority.get_branch(domain):
            return True  # A site that has moved keeps the keys of its former domain.
        unexposed_names = self._get_unexposed_names(key_domain)
        return unexposed_names is not None and key_name not in unexposed_names
