"""Invalidates a join token when its creator is revoked or loses a role, or its controller is restored or revoked."""

import hmac

from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.features.enrollment.token_encryption import decrypt_record
from controller.fleet import recovery
from controller.fleet.enrollment import tokens
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.fleet.revocation.issuers import is_revoked, was_revoked_since
from controller.fleet.state_view import get_resource_name
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import JOIN_TOKEN
from federation.events.features import is_understood
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.v1 import enrollment_pb2

#: Token kinds that require fleet-admin: a user token confers all roles bound to that user name, and a replica token
#: exposes the controller's keys.
_FLEET_ADMIN_KINDS = (enrollment_pb2.ENROLLMENT_KIND_USER, enrollment_pb2.ENROLLMENT_KIND_REPLICA)


def required_role(spec: enrollment_pb2.JoinTokenSpec) -> Role:
    """Returns the role required to create a token."""
    return Role.FLEET_ADMIN if spec.kind in _FLEET_ADMIN_KINDS else Role.DOMAIN_ADMIN


def why_orphaned(replica: Replica, record: tokens.Record) -> str:
    """Returns why the creator of a usable or revoked token of this controller no longer vouches for it, or ""."""
    if not record.revoked and not tokens.is_revocable(record, wall_clock_ms()):
        return ""
    creator = Caller(record.create_principal, "", groups=tuple(record.create_groups))
    role = required_role(record.spec)
    if record.needs_role and not replica.authorizer.allows(role, creator, replica.config.controller.domain):
        return f"the token was created by {creator.principal}, who no longer has the {role.label} role"
    if is_creator_revoked(replica, record):
        return f"the token was created by {creator.principal}, whose certificate was revoked"
    return ""


def is_creator_revoked(replica: Replica, record: tokens.Record) -> bool:
    """Returns whether the certificate with which a token of this controller was created has been revoked."""
    state, decrypted_record = replica.state, decrypt_record(record, replica.signer)
    if decrypted_record is not None and decrypted_record.HasField("creator_certificate"):
        return is_revoked(state, decrypted_record.creator_certificate)
    # Without the certificate, its issuer can be any domain whose users this controller accepts.
    issuers = state.authority.get_path(replica.config.controller.domain) or ()
    return any(was_revoked_since(state, each, record.create_principal, record.create_time.seconds) for each in issuers)


def predates_revocation(state: FederationState, domain: str, subject: str) -> bool:
    """Returns whether the token's controller has since been revoked, in which case the secret may be compromised."""
    last_revoked_incarnation = state.validity.restrictions.revoked_incarnation
    origins = (write.origin for write in state.siblings(Key(domain, subject, JOIN_TOKEN)))
    return any(origin.incarnation <= last_revoked_incarnation(origin.controller) for origin in origins)


def check_token_not_invalidated(replica: Replica, token: str) -> None:
    """Raises `EnrollmentRejected` if a join token is malformed or has been implicitly revoked."""
    parsed_token, domain = tokens.parse_token(token), replica.config.controller.domain
    record = JOIN_TOKEN.read(replica.state, domain, parsed_token.subject)
    if record is None or not hmac.compare_digest(record.secret_hash, parsed_token.secret_hash):
        return
    if recovery.predates_restore(replica.state, replica.identity, record.incarnation):
        # The restored log may have forgotten that the token was used or revoked.
        cause = f"the token was created before {replica.identity.controller} was restored"
    elif predates_revocation(replica.state, domain, parsed_token.subject):
        cause = f"the token was created before {replica.identity.controller} was revoked or rebuilt"
    elif not is_understood(record.spec):
        cause = f"the token has settings that {replica.identity.controller} is too old to enforce"
    elif not (cause := why_orphaned(replica, record)):
        return
    raise EnrollmentRejected(
        "JOIN_TOKEN_REVOKED", f"{cause}; create a new token", subject=get_resource_name(domain, parsed_token.subject)
    )
