"""The facts about the domains' keys for secrets: which key is the present one, and who must not get it."""

from __future__ import annotations

from controller.fleet.commands.targets import delivering_controller
from controller.fleet.set_back import latest_record
from federation.events.aspects import SECRET_KEY, WRAPPED_SECRET_KEY
from federation.events.identifiers import Key
from federation.rules.bounds import incarnation_block
from federation.state.state import FederationState
from souverix.internal.v1.facts_pb2 import WrappedSecretKey
from souverix.v1.secret_pb2 import SecretKey


def published_key(domain: str) -> Key[SecretKey]:
    """Returns where the public key of a domain is."""
    return Key(domain, f"secret-keys/{domain}", SECRET_KEY)


def wrapped_key(recipient: str, name: str) -> Key[WrappedSecretKey]:
    """Returns where the key with this name is for the controller of the domain `recipient`."""
    return Key(recipient, f"secret-keys/{name}", WRAPPED_SECRET_KEY)


def exclusions(state: FederationState, domain: str) -> dict[str, int]:
    """Returns the controllers in a domain's subtree that were retired or revoked, each with a number that rises
    whenever this happens.
    """
    tree, sealed = state.authority, state.validity.bounds.sealed_incarnation
    records = [tree.records[each] for each in tree.subtree_of(domain) if each in tree.records]
    records += [each for each in tree.retired.values() if tree.is_within(each.domain, domain)]
    return {
        each.controller: count
        for each in records
        if each.controller
        and (count := incarnation_block(sealed(each.controller)) + (each.domain in tree.retired))
    }


def lost_exclusion_count(state: FederationState, domain: str) -> int:
    """Returns how many retirements and revocations a domain's key has counted that the log does not contain."""
    generations = (write.body().generation for write in state.siblings(published_key(domain)))
    return max(0, max(generations, default=0) - sum(exclusions(state, domain).values()))


def key_epoch(state: FederationState, domain: str) -> int:
    """Returns the epoch that a domain's key must have. It increases when the key is replaced after a restore."""
    record = latest_record(state, key_holder_domain(state, domain))
    return record.key_epoch if record is not None else 0


def key_holder_domain(state: FederationState, domain: str) -> str:
    """Returns the domain of the controller that creates the key of `domain`. Empty: it is not known."""
    controller = delivering_controller(state.authority, domain)
    return (controller and state.authority.domain_served_by(controller)) or ""


def replaced_key_names(state: FederationState, domain: str) -> set[str]:
    """Returns the names of a domain's keys that were ever replaced."""
    writes = state.siblings(published_key(domain))
    return {name for write in writes for name in write.body().earlier_names}


def present_key(state: FederationState, domain: str) -> SecretKey | None:
    """Returns the key of a domain, or None unless its own controller has published it after all known exclusions."""
    write = state.winner(published_key(domain))
    if write is None:
        return None
    (controller, incarnation), key = write.origin, write.body()
    is_present = (
        controller == delivering_controller(state.authority, domain)
        and incarnation > state.validity.bounds.sealed_incarnation(controller)
        and key.generation >= sum(exclusions(state, domain).values())
        and key.epoch >= key_epoch(state, domain)
    )
    return key if is_present else None


def key_names(state: FederationState, domain: str) -> list[str]:
    """Returns the names of a domain's keys, the oldest first. After a restore, there can be concurrent lists."""
    keys = [write.body() for write in state.siblings(published_key(domain))]
    names = (name for key in keys for name in (*key.earlier_names, key.name))
    # A controller above can write this fact, too. It must not have the key of another domain wrapped.
    return [name for name in dict.fromkeys(names) if name.startswith(f"{domain}/")]
