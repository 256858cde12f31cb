"""Decides whether a controller may sign anything now. If not, tells why and what an operator can do."""

from __future__ import annotations

from federation.errors import SigningKeyNotActive
from federation.events.identifiers import Lane, Origin, StreamId
from federation.rules.bounds import STREAM_SEALED
from federation.rules.keys import KEY_NOT_VALID, KEY_SUPERSEDED, KEY_UNKNOWN, OUT_OF_SCOPE
from federation.state.moves import MOVING_AWAY, MOVING_IN, pause_reason
from federation.state.state import FederationState

_ADVICE = {
    MOVING_AWAY: "this domain moves below another parent; repeat the write at its successor (souverixctl get move)",
    MOVING_IN: "this domain has moved here, and its controller still receives the copies; repeat the write shortly",
    STREAM_SEALED: (
        "the streams of this controller were sealed by a controller above it; it goes on under a new incarnation, with "
        "a key that is granted for it"
    ),
    KEY_SUPERSEDED: (
        "the signing key of this replica was rotated, and it lacks the new one; restore a backup from after the "
        "rotation into an empty data_dir, copy keys/ from another replica, or have its parent grant a new key "
        "(souverixctl federation grant-key)"
    ),
    KEY_NOT_VALID: (
        "the signing key of this controller was granted for an earlier incarnation, which was sealed; have its parent "
        "grant it a new key (souverixctl federation grant-key)"
    ),
    OUT_OF_SCOPE: "the signing key of this controller was granted in another domain; have its parent grant it here",
    KEY_UNKNOWN: (
        "the signing key of this controller is not the one its parent granted; give it that key (trust.signing_key), "
        "or have the parent grant this one (souverixctl federation grant-key)"
    ),
}


def blocked_reason(state: FederationState, origin: Origin, domain: str, key_id: str) -> str:
    """Returns why an origin may write nothing now, or an empty string: its key is not in force, or its domain moves."""
    return key_reason(state, origin, domain, key_id) or pause_reason(state, domain)


def key_reason(state: FederationState, origin: Origin, domain: str, key_id: str) -> str:
    """Returns why an origin may not sign with a key, or an empty string if it may.

    `domain` is the domain that the origin serves. As long as no grant to the controller is known, it may sign with any
    key that its own log has not ended.
    """
    if state.validity.bounds.sealed_incarnation(origin.controller) >= origin.incarnation:
        return STREAM_SEALED
    keys = state.keys
    if not keys.domains_of(origin.controller):
        return KEY_SUPERSEDED if keys.has_ended(origin.controller, key_id) else ""
    if not keys.knows(origin.controller, key_id):
        return KEY_UNKNOWN
    stream = StreamId(domain, origin, Lane.CONTROL)
    following = state.received(stream) + 1
    return keys.check_entitlement(stream, domain, following, following, key_id, state.authority)


def key_not_in_force(why: str) -> SigningKeyNotActive:
    """Returns the error for a write that is not allowed for one of these reasons."""
    return SigningKeyNotActive(f"nothing can be written here now: {_ADVICE[why]}", why=why)
