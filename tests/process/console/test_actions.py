"""Node details, and single and bulk node actions in the console, subject to the user's permissions."""

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

from tests.process.console.consoles import ConsoleUser, open_user_console
from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import wait_until

TOP, ZONE = "global", "zone"
GATEWAY = "gateway"
#: Simulated nodes.
FIRST, SECOND, THIRD = (f"{ZONE}-n{number}" for number in (1, 2, 3))

#: Short timers, so that a partition shows within the test. A backlog of two reports makes a node RETURNING.
CONNECTIVITY = """
[connectivity]
autonomous_after_s = 1.0
replay_backlog = 2
"""


@dataclass
class ConsoleHarness:
    ctl: Ctl
    #: The link of the gateway to its controller.
    link: LinkProxy
    operator: ConsoleUser
    #: A read-only user.
    guest: ConsoleUser
    #: The operator, at the controller of the zone.
    local: ConsoleUser

    def waits_for(self, page: str, expected: str) -> None:
        wait_until(lambda: expected in self.operator.read(page), f"{expected!r} on {page}")


@pytest.fixture(scope="module")
def harness(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsoleHarness]:
    plans = [DomainPlan(TOP, kind="global", level="global", log="sqlite"), DomainPlan(ZONE, TOP, log="sqlite")]
    directory = tmp_path_factory.mktemp("federation")
    federation = LocalFederation(directory, plans)

    def ctl(domain: str, user: str) -> Ctl:
        return Ctl.at(federation, domain, user, of=domain)

    with LinkProxy(federation.address(ZONE)) as link, federation, ExitStack() as stack:
        federation.configure(ZONE, CONNECTIVITY)
        federation.start_all()
        federation.start_simulated_agents(ZONE, 3)
        often = ("--report-interval", "0.1", "--max-report-age", "0.01")
        federation.start_agent(ZONE, GATEWAY, *often, server=link.endpoint)
        top = ctl(TOP, "operator")
        top("create", "role-binding", TOP, "--role", "viewer", "--member", "user:guest")
        people = [
            stack.enter_context(open_user_console(controller))
            for controller in (top, ctl(TOP, "guest"), ctl(ZONE, "operator"))
        ]
        found = ConsoleHarness(top, link, *people)
        for node in (FIRST, SECOND, THIRD, GATEWAY):
            found.waits_for(f"/nodes/{node}", "active")
        yield found


def test_node_page_shows_drift_and_the_source_of_each_desired_value(harness: ConsoleHarness) -> None:
    declared = ("--config", "app:log.level=info", "--config", "app:log.files=3", "--config", "app:port=80")
    harness.ctl("create", "policy", f"{ZONE}/base", *declared)
    harness.ctl("command", "apply-desired", FIRST, "--wait")
    harness.ctl("set", "domain", ZONE, "--observe-only")
    harness.ctl("set", "policy", f"{ZONE}/base", "--config", "app:log.level=debug", *declared[2:])
    harness.waits_for(f"/nodes/{FIRST}", "app:log.level debug by policy base of zone why?")
    shown = harness.operator.read(f"/nodes/{FIRST}")
    differing, _, same = shown.partition("Other values")
    assert "app:log.files" not in differing
    assert "app:log.files 3 by policy base of zone why? 3" in same
    assert "apply desired state succeeded" in shown
    harness.ctl("set", "domain", ZONE, "--no-observe-only")
    harness.waits_for(f"/nodes/{FIRST}", "autonomous action")
    harness.ctl("set", "desired-state", FIRST, "--version", "app=2.0")
    harness.waits_for(f"/nodes/{FIRST}", "version 2.0 by the node's override, last edited by user:operator why?")


def test_node_packages_are_searchable(harness: ConsoleHarness) -> None:
    found = harness.operator.read(f"/nodes/{FIRST}/packages?name=SSL")
    assert "Packages: 1 " in found
    assert "pkg:deb/debian/openssl@" in found


def test_reconnecting_node_shows_backlog_progress(harness: ConsoleHarness) -> None:
    page = f"/nodes/{GATEWAY}"
    harness.waits_for(page, "live")
    harness.link.cut()
    harness.waits_for(page, "autonomous for")
    harness.link.heal()
    wait_until(lambda: "reports received" in harness.local.read(page), "the backlog")
    harness.waits_for(page, "live for")


def test_bulk_command_shows_the_node_count_before_sending(harness: ConsoleHarness) -> None:
    form = {"domain": TOP, "filter": f"id = {FIRST} OR id = {SECOND}"}
    assert "2 nodes" in harness.operator.read(f"/domains/{TOP}/nodes?filter={form['filter']}")
    asked = harness.operator.ask("ping", **form)
    assert "2 nodes Domain Delivered now" in asked
    assert f"{ZONE} 2" in asked
    assert "has changed since" in harness.operator.do("ping", **form, previewed="of 1 node")
    command = harness.operator.do("ping", **form)
    assert "Request accepted: Ping" in command
    harness.waits_for(f"/nodes/{SECOND}", "ping succeeded")
    assert "ping" not in harness.operator.read(f"/nodes/{THIRD}")


def test_many_nodes_are_quarantined_and_one_is_released(harness: ConsoleHarness) -> None:
    some = {"domain": TOP, "filter": f"id = {SECOND} OR id = {THIRD}"}
    offered = harness.operator.read(f"/nodes/{THIRD}")
    assert "Release from quarantine: unavailable while the node is active" in offered
    harness.operator.do("quarantine", **some)
    harness.waits_for(f"/nodes/{SECOND}", "exit condition: an operator has inspected the node")
    harness.waits_for(f"/nodes/{THIRD}", "Quarantine: unavailable while the node is quarantined")
    harness.operator.do("release-from-quarantine", name=f"nodes/{THIRD}")
    harness.waits_for(f"/nodes/{THIRD}", "Release from quarantine: unavailable while the node is active")
    again = harness.operator.ask("quarantine", **some)
    assert "1 node " in again
    assert "Not possible for 1 resource: quarantine is not allowed from quarantined" in again
    harness.operator.do("release-from-quarantine", name=f"nodes/{SECOND}")


def test_maintenance_lasts_for_the_selected_duration(harness: ConsoleHarness) -> None:
    harness.operator.do("enter-maintenance", name=f"nodes/{THIRD}", duration="30m")
    harness.waits_for(f"/nodes/{THIRD}", "maintenance scheduled a test, until")
    harness.operator.do("leave-maintenance", name=f"nodes/{THIRD}")
    harness.waits_for(f"/nodes/{THIRD}", "End maintenance, Release from quarantine: unavailable while")


def test_unauthorized_user_sees_why_an_action_is_unavailable(harness: ConsoleHarness) -> None:
    missing = "requires the operator role in domain zone, but user:guest has viewer in global"
    card = harness.guest.read(f"/nodes/{FIRST}")
    assert f"This {missing}" in card
    assert "souverixctl" not in card
    assert missing in harness.guest.ask("quarantine", name=f"nodes/{FIRST}")
    assert missing in harness.guest.do("quarantine", name=f"nodes/{FIRST}")
    assert "quarantined" not in harness.operator.read(f"/nodes/{FIRST}")
    assert "Only an administrator" in harness.guest.read(f"/domains/{ZONE}?selected=domains/{ZONE}")


def test_approval_applies_only_to_the_displayed_content(harness: ConsoleHarness) -> None:
    name = f"domains/{TOP}/policies/careful"
    harness.ctl("create", "policy", f"{TOP}/careful", "--version", "app=4.0", "--needs-approval")
    harness.waits_for(f"/domains/{TOP}/rollouts/careful", "targetVersion: '4.0'")
    assert "has changed since" in harness.operator.ask("approve-rollout", name=name, etag="old")
    harness.ctl("delete", "policy", f"{TOP}/careful")


def test_domain_authority_is_transferred(harness: ConsoleHarness) -> None:
    page = f"/domains/{ZONE}?selected=domains/{ZONE}"
    assert f"{ZONE}-control is the master-of-record for {ZONE}" in harness.operator.read(page)
    harness.operator.do("transfer-authority", domain=ZONE, to=f"{TOP}-control")
    harness.waits_for(page, f"{TOP}-control is the master-of-record for {ZONE}")
    harness.operator.do("force-transfer", domain=ZONE, to=f"{ZONE}-control")
    harness.waits_for(page, f"{ZONE}-control (forced transfer)")
