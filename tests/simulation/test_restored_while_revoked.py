"""A revocation does not make a controller forget a restore that it could not record."""

from functools import partial

from federation.events.aspects import STREAM_REVOKED
from federation.events.incarnations import get_restore_number
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import decide_revocation
from tests.simulation.attention import PRINCIPAL, grant_key
from tests.simulation.fleet import Fleet, leader_of
from tests.simulation.replica import Decide
from tests.simulation.run import quiesce
from tests.simulation.world import World


def test_recovery_mode_outlasts_a_second_revocation() -> None:
    fleet = Fleet(World(0), (0, 0, 1))
    root, region, _ = fleet.controllers
    fleet.start()
    fleet.healed = True
    quiesce(fleet.world, fleet)

    def revoke(proposal: Proposal) -> None:
        body = decide_revocation(proposal.state, region.name, region.domain, "stolen", is_deferred=False)
        proposal.write(region.domain, f"controllers/{region.name}", STREAM_REVOKED, body, principal=PRINCIPAL)

    def run(command: Decide) -> None:
        leader_of(root).submit(command, lambda *_: None)
        quiesce(fleet.world, fleet)

    run(revoke)
    backup = fleet.backups.take(region)._replace(incarnation=leader_of(region).identity.incarnation)
    run(partial(grant_key, child=region))
    run(revoke)

    fleet.backups.restore(region, backup, is_announced=True)
    number = get_restore_number(region.incarnation)
    quiesce(fleet.world, fleet)

    assert get_restore_number(leader_of(region).identity.incarnation) >= number
    assert fleet.leaders[leader_of(region)].is_recovering
