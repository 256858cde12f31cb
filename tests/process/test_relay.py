"""A relay process that restarts itself, is killed, or hangs."""

from pathlib import Path

from tests.process.ctl import Ctl
from tests.support.stored_reports import last_buffered_report, last_logged_report
from tools.lab.clients import STEADY_LEASE_TTL_S
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S, eventually, wait_until

ROOT = "global"
PLANS = [DomainPlan(ROOT, kind="global", level="global", log="sqlite")]

FREQUENT_REPORTS = ("--report-interval", "0.2", "--max-report-age", "0.01")


def new_federation(directory: Path) -> LocalFederation:
    """Uses short timers, because an agent redials a silent relay, and hands over new reports, once per lease."""
    return LocalFederation(directory, PLANS, lease_ttl_s=STEADY_LEASE_TTL_S, heartbeat_interval_s=1)


def assert_live(ctl: Ctl, *, through: str) -> None:
    """Asserts that the node connects through a relay, or directly if `through` is empty, and runs a command."""

    @eventually
    def _() -> None:
        node = ctl("get", "node", "edge-1", "-o", "json").json["node"]
        link = node.get("connectivity", {}).get("link", {})
        assert (link.get("mode"), link.get("relay", "")) == ("CONNECTIVITY_MODE_LIVE", through)

    ctl("command", "ping", "edge-1", "--wait")


def test_a_relay_loses_no_report_when_it_restarts_or_is_killed(tmp_path: Path) -> None:
    with new_federation(tmp_path) as federation, LinkProxy(federation.address(ROOT)) as uplink:
        federation.start_all()
        ctl, address = Ctl.at(federation, ROOT), federation.relay_address("relay-1")
        state_dir, data_dir = tmp_path / "relay-relay-1", federation.data_dir(ROOT)
        relay = federation.start_relay(ROOT, "relay-1", server=uplink.endpoint)
        agent = federation.start_agent(ROOT, "edge-1", *FREQUENT_REPORTS, server=address)
        assert_live(ctl, through="relay-1")

        intruder = federation.start_relay(ROOT, "relay-2", state_dir=state_dir)
        assert intruder.process.wait(DEADLINE_S) == 1
        assert "in use by another agent" in intruder.log_path.read_text()

        ctl("wait", "node", "relay-1", "--for", "phase=ACTIVE")
        ctl("command", "restart", "relay-1", "--wait")
        assert relay.log_path.read_text().count(" relay_started ") == 2
        assert_live(ctl, through="relay-1")

        uplink.cut()

        @eventually
        def _() -> None:
            assert last_buffered_report(state_dir, "edge-1") >= last_logged_report(data_dir, "edge-1") + 5

        relay.kill()
        agent.kill()
        buffered = last_buffered_report(state_dir, "edge-1")
        uplink.heal()
        federation.start_relay(ROOT, "relay-1", server=uplink.endpoint)
        wait_until(lambda: last_logged_report(data_dir, "edge-1") >= buffered, "the buffered reports")

        federation.start_agent(ROOT, "edge-1", *FREQUENT_REPORTS, server=address)
        assert_live(ctl, through="relay-1")
        wait_until(lambda: last_logged_report(data_dir, "edge-1") > buffered, "new reports")


def test_a_node_bypasses_a_hung_relay_and_can_return_to_it(tmp_path: Path) -> None:
    with new_federation(tmp_path) as federation:
        federation.start_all()
        ctl, address = Ctl.at(federation, ROOT), federation.relay_address("relay-1")
        relay = federation.start_relay(ROOT, "relay-1")
        with LinkProxy(federation.address(ROOT)) as direct:
            direct.cut()
            agent = federation.start_agent(ROOT, "edge-1", *FREQUENT_REPORTS, server=f"{address},{direct.endpoint}")
            assert_live(ctl, through="relay-1")

            relay.pause()
            direct.heal()
            assert_live(ctl, through="")

            relay.resume()
            agent.stop()
        federation.start_agent(ROOT, "edge-1", *FREQUENT_REPORTS, server=address)
        assert_live(ctl, through="relay-1")
        assert last_logged_report(federation.data_dir(ROOT), "edge-1") > 0
