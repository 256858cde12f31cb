"""Operators retire domains in a running fleet, whether or not their controllers are connected.

Invariant I22: no ancestor counts a retired domain as a member, and all other domains remain members. Once the parent
knows of the retirement, it rejects the domain's controller and accepts no events from it. I1 checks that the remaining
controllers agree, including on the history of retired domains. I19 checks that rollouts finish without those domains.
"""

from functools import partial

from federation.events.codec import stream_from_message
from federation.state.retirement import retirement_key
from federation.writes.domains import retire_domain
from federation.writes.proposal import Proposal
from souverix.v1 import authority_pb2
from tests.simulation.fleet import Controller, Fleet
from tests.simulation.observed_state import ObservedState
from tests.simulation.world import InvariantViolated, count_examination

PRINCIPAL = "user:closer"


class Retirements:
    """The retirements of one fleet."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._world = fleet.world

    def retire(self) -> None:
        """Retires a domain at each controller that considers itself the master-of-record of the domain's parent."""
        fleet, world = self._fleet, self._world
        child = world.rng.choice(fleet.contested if world.happens(0.6) else fleet.controllers[1:])
        for above in self._ancestors(child):
            if above.leader is not None:
                above.leader.submit(partial(self._write, child), lambda value, error: None)

    def _write(self, child: Controller, proposal: Proposal) -> None:
        state = proposal.state
        is_member = child.domain in state.authority.records
        if is_member and state.authority.is_master_of_record(state.controller, child.parent_domain):
            retirement = authority_pb2.Retirement(domain=child.domain, principal=PRINCIPAL)
            retire_domain(partial(proposal.write, principal=PRINCIPAL), state, retirement)
            self._world.trace(f"{state.controller} retires {child.domain}")

    def check(self) -> None:
        """Raises `InvariantViolated`."""
        fleet = self._fleet
        for child in fleet.controllers[1:]:
            is_named = retirement_key(child.domain) in fleet.history.by_key
            fleet.history.figures.retirements += is_named
            self._check_link(child)
            below = [child]
            for above in self._ancestors(child):
                state = _state(above)
                if fleet.is_retired(child.domain) and not state.authority.get_path(child.domain):
                    break  # The retirement has cut off the domain's declaration.
                is_retired = any(controller.domain in state.retired_at for controller in below)
                if is_retired == (child.domain in state.authority.list_subtree(above.domain)):
                    _fail(f"{above.name} is wrong about {child.domain}; retired: {is_retired}")
                below.append(above)

    def _check_link(self, child: Controller) -> None:
        parent = self._ancestors(child)[0]
        offset = _state(parent).retired_at.get(child.domain)
        if offset is not None:
            count_examination("I22")
        if (offset is not None) != (child.is_dismissed and not child.is_linked) and not child.has_left:
            _fail(f"{child.name} is linked: {child.is_linked}; retired with commit: {offset}")
        for data in parent.log.data[offset + 1 :] if offset is not None else ():
            for batch in parent.parse(data).batches:
                stream = stream_from_message(batch.stream)
                writer = self._fleet.by_name[stream.origin.controller]
                # A restored parent recovers from upstream the events that it had accepted before the retirement.
                is_recovered = (
                    parent.parent is not None
                    and batch.signature.sequence <= self._fleet.backups.held_before[parent.name, stream]
                )
                if child in (writer, *self._ancestors(writer)) and not is_recovered:
                    _fail(f"{parent.name} took {stream} after {child.domain} was retired")

    def _ancestors(self, controller: Controller) -> list[Controller]:
        """Returns a controller's ancestors, nearest first."""
        if controller.parent is None:
            return []
        parent = self._fleet.controllers[controller.parent]
        return [parent, *self._ancestors(parent)]


def _state(controller: Controller) -> ObservedState:
    assert controller.leader is not None
    return controller.leader.state


def _fail(message: str) -> None:
    raise InvariantViolated("I22", message)
