"""State verification, which the product runs continuously and the simulation only at rest, where it costs little."""

from federation.sync.divergence import find_suspect_positions
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from tests.simulation.digests import compare_states
from tests.simulation.fleet import Fleet, leader_of
from tests.simulation.world import InvariantViolated

#: A stream is repaired once per level of the tree, and every repair replaces the child's state.
MAX_REPAIRS = 20


def start_state_repairs(fleet: Fleet) -> bool:
    """Gives each child the verdicts on which it acts. Returns whether any is new. Raises `InvariantViolated`."""
    has_started = False
    for child in fleet.members[1:]:
        parent, state = fleet.controller_of_domain[child.parent_domain], leader_of(child).state
        if child.get_verdicts(state) or not state.validity.restrictions.list_revoked_generations():
            continue
        _, verdicts = compare_states(leader_of(parent).state, parent.domain, state, child.domain)
        scope = LinkScope(state, child.domain, child.name, PeerRole.PARENT, parent.name, parent.domain)
        if find_suspect_positions(scope, verdicts):
            fleet.world.trace(f"{child.name} finds that its state differs from its parent's")
            fleet.history.figures.state_repairs += 1
            if fleet.history.figures.state_repairs > MAX_REPAIRS:
                raise InvariantViolated("I1", f"{child.name} repairs its state again and again")
            child.verdicts, has_started = (state, verdicts), True
            fleet.network.cut(child.number, silently=False)
    return has_started
