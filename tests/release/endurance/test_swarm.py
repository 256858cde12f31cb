"""The benchmark load generator is compatible with the current protocol."""

import shutil
import time

import pytest

from tools.benchmarks.commands import DOMAIN, ping
from tools.benchmarks.deployment import create_deployment
from tools.benchmarks.linked_zone import LinkedZone
from tools.benchmarks.swarm.driver import Swarm
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S

NODES = range(10)


@pytest.mark.skipif(shutil.which("go") is None, reason="the load generator needs Go")
def test_generated_nodes_connect_replay_reports_and_answer_commands() -> None:
    with (
        create_deployment([DomainPlan(DOMAIN, kind="global", level="global")]) as deployment,
        Swarm(deployment.certificates, DOMAIN, deployment.address(DOMAIN)) as swarm,
    ):
        deployment.start_all()
        zone = LinkedZone(deployment, DOMAIN, swarm)
        zone.fill(len(NODES))
        swarm.report_inventories(NODES)
        assert swarm.wait(lambda now: now.acknowledged_reports == len(NODES), DEADLINE_S)

        swarm.stop(NODES)
        assert swarm.wait(lambda now: not now.live, DEADLINE_S)
        swarm.report_states(NODES, 3 * len(NODES))
        assert swarm.wait(lambda now: now.reports == swarm.ordered_reports, DEADLINE_S)
        with pytest.raises(RuntimeError, match="not all reports are acknowledged"):
            zone.check_reports(NODES)
        swarm.start(NODES)
        assert zone.wait_until_shown_live(time.monotonic())
        zone.check_reports(NODES)

        figures = ping(zone, commands=2)
        assert (figures["succeeded"], figures["sends"]) == (2 * len(NODES), 2 * len(NODES))
