"""Stores the grants presented by unknown children until an administrator admits them (`federation.sync.grants`).

Grants are stored as local files, because an event in this controller's domain would be replicated to the child's
siblings. Losing a file is harmless: the child presents its grant on every connection attempt and in every bundle.
"""

import asyncio
import logging

from google.protobuf.message import DecodeError

from controller.fleet.attention.signals import RejectedGrant, UnknownToParent
from controller.replica.replica import Replica
from federation.errors import AlreadyExists
from federation.state.state import FederationState
from federation.sync.grants import Grant, GrantRejected, find_grant_blocker, lost_incarnation, verify_grant
from souverix.files import write_durably
from souverix.internal.v1.sync_pb2 import SignedGrant
from souverix.typed_values import is_valid_id
from souverix.v1.authority_pb2 import AuthorityRecord

_log = logging.getLogger(__name__)

#: Maximum number of rejected grants that are reported. The oldest is evicted first.
MAX_REJECTED_GRANTS = 64


def admit_command(controller: str) -> str:
    """Returns the command that admits `controller` at its parent."""
    return f"souverixctl federation confirm-membership --admit {controller} --reason TEXT"


def describe_missing_grant(parent: str) -> str:
    """Returns the status of a child that `parent` does not recognize, and that has no grant to present."""
    return (
        f"this controller has not received its grant from {parent}, so it cannot prove its membership; "
        "register it at the parent, or delete its configuration and data and join with a new token"
    )


def describe_rejected_grant(parent: str, reason: str) -> str:
    """Returns the status of a child whose grant `parent` has rejected."""
    return f"{parent} rejected this controller's grant: {reason}"


def check_grant_received(state: FederationState, domain: str, parent: str) -> list[UnknownToParent]:
    """Reports that this controller lacks its grant. Across an air gap, no rejection shows that `parent` has lost it."""
    if state.authority.has_controller(domain):
        return []
    message = (
        f"this controller has not received its grant from {parent}; connect it, or import a bundle from {parent}. "
        f"If {parent} no longer lists domain {domain}, delete this controller's configuration and data, and "
        "join with a new token"
    )
    return [UnknownToParent(message)]


def find_lost_children(replica: Replica) -> list[AuthorityRecord]:
    """Returns the children whose joins are missing after a restore, but that peers show to have joined."""
    own_domain = replica.config.controller.domain
    return [member for member in replica.membership_copies.find_lost_members() if member.parent == own_domain]


def require_no_lost_child(replica: Replica, grants: PendingGrants | None, domain: str) -> None:
    """Raises `AlreadyExists` if `domain` is the ID of a lost child, which could then never be admitted."""
    controllers = {child.domain: child.controller for child in find_lost_children(replica)}
    if grants is not None:
        controllers |= {grant.domain: controller for controller, grant in grants.pending().items()}
    if controller := controllers.get(domain):
        raise AlreadyExists(
            f"domain {domain} is an existing child, but this controller lost its membership in a restore",
            subject=f"domains/{domain}",
            next_step=f"to readmit the child and keep its data, run: {admit_command(controller)}",
        )


class PendingGrants:
    """A replica's pending grants. There is at most one per child that this controller has ever declared."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._directory = replica.config.controller.data_dir / "grants"
        self._grants: dict[str, Grant] = {}
        #: The rejected grants of the bundles that were imported since this process started, by domain.
        self.rejected: dict[str, RejectedGrant] = {}

    async def load(self) -> None:
        """Loads the stored grants, and deletes any that are no longer pending. Call this after log replay."""
        for path in await asyncio.to_thread(list, self._directory.glob("*")):
            try:
                grant = self.verify(SignedGrant.FromString(await asyncio.to_thread(path.read_bytes)))
            except DecodeError, GrantRejected:
                await asyncio.to_thread(path.unlink)
            else:
                self._grants[grant.controller] = grant

    def pending(self) -> dict[str, Grant]:
        """Returns the grants that an administrator can currently admit, keyed by controller ID."""
        state = self._replica.state
        return {name: grant for name, grant in self._grants.items() if not find_grant_blocker(state, grant)}

    def verify(self, signed_grant: SignedGrant) -> Grant:
        """Verifies an untrusted grant and returns it. Raises `GrantRejected` if it is invalid or inadmissible."""
        state = self._replica.state
        grant = verify_grant(state, self._replica.config.controller.domain, signed_grant)
        if reason := find_grant_blocker(state, grant):
            raise GrantRejected(reason)
        return grant

    def record_rejection(self, domain: str, reason: str) -> None:
        """Reports a bundle's rejected grant at this controller, because no reply crosses the air gap."""
        if is_valid_id(domain):
            self.rejected[domain] = RejectedGrant(domain, reason)
            if len(self.rejected) > MAX_REJECTED_GRANTS:
                del self.rejected[next(iter(self.rejected))]

    async def add(self, grant: Grant) -> None:
        """Stores a verified membership grant, unless a more complete grant is already stored. Raises `OSError`.

        If the grant contains lost events from the current incarnation, the log was rolled back. The replica then
        restarts, and this method raises `JournalClosed`.
        """
        self.rejected.pop(grant.domain, None)
        existing = self._grants.get(grant.controller)
        if existing is None or grant.recency > existing.recency:
            await asyncio.to_thread(self._store, grant)
            self._grants[grant.controller] = grant
            _log.warning("an unknown child controller presented a membership grant", extra={"peer": grant.controller})
        if (incarnation := lost_incarnation(self._replica.state, grant)) >= self._replica.incarnation:
            await self._replica.handle_log_rollback(incarnation, grant.controller)

    def _store(self, grant: Grant) -> None:
        self._directory.mkdir(exist_ok=True)
        data = grant.signed.SerializeToString()
        write_durably(self._directory / grant.controller, data, private=True)
