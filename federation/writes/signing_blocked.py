"""Determines whether a controller can currently sign events and, if not, explains the remedy."""

from federation.errors import SigningKeyNotActive
from federation.events.identifiers import Lane, Origin, StreamId
from federation.events.incarnations import get_generation, is_restored, is_valid_incarnation
from federation.rules.keys import KEY_NOT_VALID, KEY_SUPERSEDED, KEY_UNKNOWN, OUT_OF_SCOPE
from federation.rules.restrictions import STREAM_REVOKED
from federation.state.moves import MOVING_AWAY, MOVING_IN, pause_reason
from federation.state.state import FederationState

_ADVICE = {
    MOVING_AWAY: "this domain is moving to a new parent; retry in its successor domain (see souverixctl get move)",
    MOVING_IN: "this domain has moved, and its data is still being copied; retry shortly",
    STREAM_REVOKED: (
        "an upstream controller has revoked this controller's event streams; it needs a newly "
        "granted signing key to continue in a new incarnation"
    ),
    KEY_SUPERSEDED: (
        "the signing key was changed, and this replica does not have the new key; restore a backup "
        "from after the key change into an empty data_dir, or change the key again (souverixctl "
        "federation change-key)"
    ),
    KEY_NOT_VALID: (
        "the signing key was granted for an earlier incarnation that has been revoked; replace this controller"
    ),
    OUT_OF_SCOPE: "the signing key was granted for a different domain; grant it for this domain on the parent",
    KEY_UNKNOWN: (
        "the signing key does not match the key that the parent granted; sync with the parent, "
        "configure the granted key (trust.signing_key), or have the current key granted (souverixctl "
        "federation change-key)"
    ),
}


def blocked_reason(state: FederationState, origin: Origin, domain: str, key_id: str) -> str:
    """Returns the reason code if an inactive key or a domain move blocks writes, or an empty string.

    Args:
        state: The local state.
        origin: This controller and its current incarnation.
        domain: The domain that this controller serves.
        key_id: The ID of the configured signing key.
    """
    return check_signing_key(state, origin, domain, key_id) or pause_reason(state, domain)


def check_signing_key(state: FederationState, origin: Origin, domain: str, key_id: str) -> str:
    """Checks that `origin` may sign with `key_id` in `domain`. Returns a reason code if not, or an empty string.

    Until its first key grant arrives, a controller may sign with any key.
    """
    if state.validity.restrictions.revoked_incarnation(origin.controller) >= origin.incarnation:
        return STREAM_REVOKED
    keys = state.keys
    has_grant = bool(keys.list_granted_domains(origin.controller))
    if has_grant and not keys.has_key(origin.controller, key_id):
        return KEY_UNKNOWN
    if is_in_lost_generation(state, origin):
        # Peers would reject the stream, because its key was revoked or its generation is not granted.
        return KEY_NOT_VALID
    if not has_grant:
        # A revocation can arrive without any grant, and leaves no incarnation in which to write.
        return "" if is_valid_incarnation(origin.incarnation) else KEY_NOT_VALID
    if keys.is_retired(origin.controller, domain, key_id):
        return KEY_SUPERSEDED
    stream = StreamId(domain, origin, Lane.CONTROL)
    next_sequence = state.received(stream) + 1
    return keys.check_entitlement(stream, domain, next_sequence, key_id, state.authority)


def is_in_lost_generation(state: FederationState, origin: Origin) -> bool:
    """Returns whether a restore or revocation has removed the grant of this controller's current key generation."""
    keys, (controller, incarnation) = state.keys, origin
    if keys.list_granted_domains(controller) and get_generation(incarnation) > keys.get_latest_generation(controller):
        return True
    return is_restored(origin.incarnation) and state.has_lost_generation(origin)


def signing_blocked_error(why: str) -> SigningKeyNotActive:
    """Builds the error for a write that is blocked with the given reason code."""
    return SigningKeyNotActive(f"this controller cannot accept writes: {_ADVICE[why]}", why=why)
