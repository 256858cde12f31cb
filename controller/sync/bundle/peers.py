"""Resolves the peers for bundle exchange (the parent and children), and the streams shared with each."""

from dataclasses import dataclass
from typing import Protocol

from controller.config.sections import ControllerConfig
from controller.fleet.twin.hops import hops_between
from controller.replica.children import get_child_controllers
from controller.sync.link_scope import get_link_scope
from federation.errors import NotFound, WrongState
from federation.events.identifiers import Lane, StreamId
from federation.state.lockout import lockout_message
from federation.state.state import FederationState
from federation.sync.settings import PeerRole
from souverix.formats.bundle.layout import AUDITORS


class BundleScope(Protocol):
    """Decides which streams a controller and a peer exchange."""

    def is_sent(self, stream: StreamId) -> bool:
        """Returns whether a stream is sent to the peer."""

    def is_accepted(self, stream: StreamId) -> bool:
        """Returns whether the peer may deliver a stream."""

    def needs_arrival_times(self, stream: StreamId) -> bool:
        """Returns whether the peer is told when the stream's events first arrived."""


class AuditScope:
    """The scope of an audit export: all audit events, and the control events needed to verify them."""

    def is_sent(self, stream: StreamId) -> bool:
        """Returns whether the stream is in the audit or the control lane."""
        return stream.lane in (Lane.AUDIT, Lane.CONTROL)

    def is_accepted(self, stream: StreamId) -> bool:
        """Returns False, because auditors never send events."""
        return False

    def needs_arrival_times(self, stream: StreamId) -> bool:
        """Returns False, because auditors never revoke a controller."""
        return False


@dataclass(frozen=True, slots=True)
class BundlePeer:
    """One peer, and the streams that may be exchanged with it."""

    controller: str
    #: Empty if the peer is the parent and its domain is not known yet.
    domain: str
    scope: BundleScope
    #: If this controller's own streams have forked, a parent's copy takes precedence, but a child's copy does not.
    is_parent: bool = False


#: A pseudo-peer that is the recipient of audit exports.
AUDITOR_PEER = BundlePeer(AUDITORS, "", AuditScope())


def get_bundle_peer(config: ControllerConfig, state: FederationState, controller: str) -> BundlePeer:
    """Returns the peer with a controller ID. Raises `NotFound`, or `WrongState` for a retired or revoked child."""
    scope = get_link_scope(config, state, controller)
    if scope.peer_role is PeerRole.CHILD and (
        message := lockout_message(state, config.controller.domain, scope.peer_domain)
    ):
        raise WrongState(message, controller=controller)
    return BundlePeer(controller, scope.peer_domain, scope, scope.peer_role is PeerRole.PARENT)


def resolve_peer_id(config: ControllerConfig, state: FederationState, name: str) -> str:
    """Resolves a peer's controller ID or domain name to its controller ID. Unknown names are returned unchanged."""
    domains = dict(get_child_controllers(config, state))
    if config.parent is not None:
        record = state.authority.records.get(config.controller.domain)
        domains[config.parent.controller] = record.parent if record is not None else ""
    if not name or name in domains:
        return name
    return next((controller for controller, domain in domains.items() if domain == name), name)


def reject_indirect_descendant(config: ControllerConfig, state: FederationState, name: str) -> None:
    """Raises `NotFound`, naming the right peer, if `name` is the ID or domain of a controller behind a child."""
    tree, own_domain = state.authority, config.controller.domain
    domain = tree.find_domain_served_by(name) or name
    hops = hops_between(tree, own_domain, domain)
    if len(hops) > 1 and tree.is_within(domain, own_domain):
        parent, child, _ = hops[-1]
        raise NotFound(f"{child} syncs only with its parent, {parent}; run this command there", controller=child)
