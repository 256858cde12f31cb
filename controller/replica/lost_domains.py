"""Keeps a restored controller from reusing the ID of a domain that is missing from its backup.

Retirements and revocations refer to a domain by its ID. If a peer returned one, it would apply to the new domain.
"""

from controller.replica.replica import Replica
from federation.errors import InRecoveryMode
from federation.state.recovery import PREVIEW_COMMAND, Action


def require_known_domain_ids(replica: Replica) -> None:
    """Raises `InRecoveryMode` if peers may still return domains that this controller lost in a restore."""
    if replica.recovery.forbids(Action.CREATE_DOMAIN):
        controller = replica.identity.controller
        has_parent = len(replica.state.authority.get_path(replica.identity.domain) or ()) > 1
        catch_up = f"let {controller} catch up with its parent, or " if has_parent else ""
        raise InRecoveryMode(
            f"{controller} cannot create domains until it has recovered from its restore, because the backup may lack "
            "domain IDs that are already in use",
            controller=controller,
            next_step=f"{catch_up}review and confirm the membership: {PREVIEW_COMMAND}",
        )


def lost_id_conflict_reason(replica: Replica, domain: str) -> str:
    """Returns why a new domain cannot have the ID `domain` according to the copies that peers have returned, or ""."""
    if replica.membership_copies.has_lost_exclusion(domain):
        return f"domain ID {domain} belongs to a revoked or retired domain that was lost in a restore"
    return ""
