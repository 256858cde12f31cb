"""Hop-by-hop request forwarding. A request arrives, fails at a link that is down, or is lost."""

from collections.abc import Callable

from tests.simulation.fleet import Controller, Fleet

#: Probability that a hop does not know yet that its link is down, so that the request is lost.
UNNOTICED = 0.3


def forward_request(
    fleet: Fleet, at: Controller, to: Controller, arrive: Callable[[], None], no_way: Callable[[], None]
) -> None:
    """Forwards a request.

    If a hop's link is down, the request stops there, and `no_way` is called at the first controller. If the request or
    that error is lost, no callback runs.
    """
    path = fleet.network.path(at.number, to.number)
    if not path:
        arrive()
        return
    child, world = path[0], fleet.world
    if not fleet.is_linked(child):
        if not world.happens(UNNOTICED):
            no_way()
        return
    beyond = fleet.controllers[child]
    if beyond is at:
        assert at.parent is not None
        beyond = fleet.controllers[at.parent]

    def back() -> None:
        fleet.network.call(beyond.number, at.number, fleet.is_linked, no_way)

    def land() -> None:
        if fleet.is_linked(child):
            forward_request(fleet, beyond, to, arrive, back)

    world.after(fleet.network.links[child].delay_ms + world.between(0, 5), land)
