"""Determines the replication scope for a peer that may have no sync session."""

from controller.config.sections import ControllerConfig
from controller.replica.children import get_child_controllers, is_child_controller
from federation.errors import NotFound, WrongState
from federation.state.retirement import retirement_message
from federation.state.state import FederationState
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole


def get_link_scope(config: ControllerConfig, state: FederationState, controller: str) -> LinkScope:
    """Returns which streams are exchanged with a peer. Raises `NotFound`, and `WrongState` for a retired child."""
    if reason := retirement_message(state, state.authority.find_domain_served_by(controller) or ""):
        raise WrongState(reason, controller=controller)
    own_domain = config.controller.domain
    if config.parent is not None and controller == config.parent.controller:
        record = state.authority.records.get(own_domain)
        role, domain = PeerRole.PARENT, record.parent if record is not None else ""
    else:
        role, domain = PeerRole.CHILD, state.authority.find_domain_served_by(controller) or ""
        if not is_child_controller(config, state, controller, domain):
            children = get_child_controllers(config, state)
            peer_ids = sorted([*children, *([config.parent.controller] if config.parent else [])])
            raise NotFound(
                f"{controller[:63]!r} is neither the parent nor a child of this controller; available "
                f"peers: {', '.join(peer_ids) or 'none'}",
                controller=controller[:63],
            )
    return LinkScope(state, own_domain, config.controller.id, role, controller, domain)
