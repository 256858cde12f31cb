"""Reads the state of each domain's secret encryption keys: which key is current, and which controllers are excluded."""

import hashlib
import json
from collections.abc import Mapping

from controller.fleet.commands.targets import delivering_controller
from controller.fleet.log_rollback import get_latest_record
from federation.events.aspects import SECRET_KEY, WRAPPED_SECRET_KEY
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.internal.v1.records_pb2 import WrappedSecretKey
from souverix.v1.secret_pb2 import SecretKey

#: Limits the size of a published key. Further exclusions are only counted.
MAX_EXCLUSION_DIGESTS = 1024


def published_key(domain: str) -> Key[SecretKey]:
    """Returns the state key under which a domain's public key is published."""
    return Key(domain, f"secret-keys/{domain}", SECRET_KEY)


def wrapped_key(recipient: str, name: str) -> Key[WrappedSecretKey]:
    """Returns the state key of the secret key `name`, as wrapped for the controller of domain `recipient`."""
    return Key(recipient, f"secret-keys/{name}", WRAPPED_SECRET_KEY)


def count_exclusions(state: FederationState, domain: str) -> dict[str, int]:
    """Maps each retired or revoked controller in a domain's subtree to its total number of retirements and
    revocations.
    """
    tree, restrictions = state.authority, state.validity.restrictions
    records = [tree.records[name] for name in tree.list_subtree(domain) if name in tree.records]
    records += [record for record in tree.retired.values() if tree.is_within(record.domain, domain)]
    return {
        record.controller: count
        for record in records
        if record.controller
        and (count := restrictions.count_revoked_generations(record.controller) + (record.domain in tree.retired))
    }


def compute_exclusion_digests(exclusions: Mapping[str, int]) -> set[int]:
    """Returns a 64-bit digest for each retirement or revocation in a result of `count_exclusions`."""
    return {
        int.from_bytes(hashlib.sha256(f"{controller}/{number}".encode()).digest()[:8])
        for controller, count in exclusions.items()
        for number in range(count)
    }


def lost_exclusion_count(state: FederationState, domain: str) -> int:
    """Returns the number of controller retirements and revocations that are missing from the log.

    The domain's secret key lists the exclusions that preceded it. Its generation alone would not do, because excluding
    another controller after the restore would make up for a lost exclusion.
    """
    keys = [write.body() for write in state.siblings(published_key(domain))]
    known_digests = compute_exclusion_digests(count_exclusions(state, domain))
    lost_digests = {digest for key in keys for digest in key.exclusion_digests} - known_digests
    return max([len(lost_digests), *(key.generation - len(known_digests) for key in keys)])


def key_epoch(state: FederationState, domain: str) -> int:
    """Returns the epoch that a domain's key must have. It increases when the key is replaced after a restore."""
    record = get_latest_record(state, get_key_holder_domain(state, domain))
    return record.key_epoch if record is not None else 0


def get_key_holder_domain(state: FederationState, domain: str) -> str:
    """Returns the domain of the controller that creates the key for `domain`, or an empty string if it is unknown."""
    controller = delivering_controller(state.authority, domain)
    return (controller and state.authority.find_domain_served_by(controller)) or ""


def replaced_key_names(state: FederationState, domain: str) -> set[str]:
    """Returns the names of all of a domain's replaced keys."""
    writes = state.siblings(published_key(domain))
    return {name for write in writes for name in write.body().earlier_names}


def get_current_secret_key(state: FederationState, domain: str) -> SecretKey | None:
    """Returns a domain's current secret key.

    Returns None if no key has been published since a controller in the domain's subtree was last retired or revoked.
    """
    write = state.winner(published_key(domain))
    if write is None:
        return None
    key = write.body()
    is_current = (
        write.origin.controller == delivering_controller(state.authority, domain)
        and not is_writer_revoked(state, write)
        and key.generation >= sum(count_exclusions(state, domain).values())
        and key.epoch >= key_epoch(state, domain)
    )
    return key if is_current else None


def get_lost_names(key: SecretKey) -> set[str]:
    """Returns the names of the earlier keys that the publisher of `key` has lost."""
    return {key.earlier_names[index] for index in key.lost_name_indexes if index < len(key.earlier_names)}


def get_key_names(state: FederationState, domain: str) -> list[str]:
    """Returns the names of a domain's keys, oldest first. Merges the concurrent lists that a restore can leave
    behind.
    """
    keys = [write.body() for write in state.siblings(published_key(domain))]
    names = (name for key in keys for name in (*key.earlier_names, key.name))
    # An upstream controller can also write this record. Filter the names so that it cannot obtain another domain's key.
    return [name for name in dict.fromkeys(names) if name.startswith(f"{domain}/")]


def compute_revocation_digest(state: FederationState, domain: str) -> bytes:
    """Identifies the revocations of controllers that could obtain a domain's keys. Empty if there are none.

    Descendants receive the keys, and an ancestor can add a descendant. A count would not do, because one revocation can
    void another.
    """
    tree = state.authority
    revocations = [
        revocation
        for revocation in state.validity.restrictions.list_revoked_generations()
        if revocation[0] in tree.get_branch(domain)
    ]
    return hashlib.sha256(json.dumps(revocations).encode()).digest()[:16] if revocations else b""


def find_unexposed_key_names(state: FederationState, domain: str) -> set[str] | None:
    """Returns the names of the keys that a domain has created since the last revocation that affects it.

    Returns None if no revocation affects the domain. Every other key is exposed, including one whose record is void.
    """
    writes = state.siblings(published_key(domain))
    digest = compute_revocation_digest(state, domain)
    # This controller cannot verify an upstream digest, which includes the revocations in other branches.
    is_upstream = state.controller not in state.authority.controllers_on_path(domain) and (
        domain in state.authority.records
    )
    if not digest and not any(write.body().revocation_digest for write in writes):
        return None
    names: set[str] = set()
    for write in writes:
        key = write.body()
        is_recent = key.revocation_digest == digest or (is_upstream and bool(key.revocation_digest))
        if is_recent and not is_writer_revoked(state, write):
            names.update([key.name, *reversed(key.earlier_names)][: 1 + key.unexposed_name_count])
    return names


def is_writer_revoked(state: FederationState, write: Write) -> bool:
    """Returns whether a write was signed with a key that has since been revoked, even if the write is still valid."""
    controller, incarnation = write.origin
    return incarnation <= state.validity.restrictions.revoked_incarnation(controller)
