"""A token lapses when its creator loses the required role, or when its controller is restored or revoked."""

from __future__ import annotations

import hmac

from controller.auth.authorizer import Authorizer
from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.fleet import recovery
from controller.fleet.enrollment import tokens
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.fleet.facts import resource_name
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import JOIN_TOKEN
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.v1 import enrollment_pb2

#: A person gets the roles of the name, whichever they are, and a replica gets the keys of the controller.
_OF_FLEET_ADMINS = (enrollment_pb2.ENROLLMENT_KIND_USER, enrollment_pb2.ENROLLMENT_KIND_REPLICA)


def role_for(spec: enrollment_pb2.JoinTokenSpec) -> Role:
    """Returns the role that it takes to make a token."""
    return Role.FLEET_ADMIN if spec.kind in _OF_FLEET_ADMINS else Role.DOMAIN_ADMIN


def is_orphaned(authorizer: Authorizer, record: tokens.Record, domain: str) -> bool:
    """Returns whether a token is still usable although its creator has lost the required role."""
    creator = Caller(record.create_principal, "", groups=tuple(record.create_groups))
    return (
        record.needs_role
        and tokens.is_revocable(record, wall_clock_ms())
        and not authorizer.allows(role_for(record.spec), creator, domain)
    )


def predates_revocation(state: FederationState, domain: str, subject: str) -> bool:
    """Tells whether a token's controller was revoked since. Whoever has its old host may know the secret."""
    revoked = state.validity.bounds.sealed_incarnation
    origins = (write.origin for write in state.siblings(Key(domain, subject, JOIN_TOKEN)))
    return any(origin.incarnation <= revoked(origin.controller) for origin in origins)


def check_not_lapsed(replica: Replica, token: str) -> None:
    """Raises `EnrollmentRejected` for a token that is malformed, orphaned, or older than a restore or revocation."""
    presented, domain = tokens.parse_token(token), replica.config.controller.domain
    record = JOIN_TOKEN.read(replica.state, domain, presented.subject)
    if record is None or not hmac.compare_digest(record.secret_hash, presented.secret_hash):
        return
    if recovery.predates_restore(replica.state, replica.identity, record.incarnation):
        # The restored log may have forgotten that the token was used or revoked.
        cause = f"the token was created before {replica.identity.controller} was restored"
    elif predates_revocation(replica.state, domain, presented.subject):
        cause = f"the token was created before {replica.identity.controller} was revoked or rebuilt"
    elif is_orphaned(replica.authorizer, record, domain):
        cause = f"{record.create_principal} has made the token, and is no {role_for(record.spec).label} any more"
    else:
        return
    raise EnrollmentRejected(
        "JOIN_TOKEN_REVOKED",
        f"{cause}; ask for another",
        subject=resource_name(domain, presented.subject),
    )
