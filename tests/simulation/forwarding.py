"""Requests on their way to the controller that executes them, hop by hop. They arrive, reach a link that is down, or
are lost.
"""

from __future__ import annotations

from collections.abc import Callable

from tests.simulation.fleet import Controller, Fleet

#: Probability that a hop does not know yet that its link is down, so that the request is lost.
UNNOTICED = 0.3


def forward_request(
    fleet: Fleet, at: Controller, to: Controller, arrive: Callable[[], None], no_way: Callable[[], None]
) -> None:
    """Forwards a request. `no_way` is called at the first controller if a hop found its link down; then the request
    went no further. If the request or this answer is lost, nothing is called.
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
