"""Every view gives the reason for which a change really waits."""

import re

import pytest

from souverix.v1.drift_pb2 import DELAY_REASON_HELD
from tests.fleet.backlogs import disconnect, sync_until_withdrawal, use_small_batches
from tests.fleet.console import console_page
from tests.fleet.sites import Daemon, Sites, Strategy, format_window
from tests.process.console.consoles import visible_text

STRATEGY = {"maxUnavailable": 2, "soakTime": "10s"}


def add_pair(sites: Sites) -> None:
    sites.ctl("set domain global --redundancy-label pair --yes")
    sites.add_node("n1", pair="oslo")
    sites.add_node("n2", pair="oslo")


def list_remedies(summary: str) -> list[str]:
    return re.findall(r"to proceed: +souverixctl ([^#\n]*)", summary)


def take_partner_out_of_service(sites: Sites) -> None:
    sites.ctl("set lifecycle n2 enter-maintenance --duration 4h --reason 'replace fan'")


def test_rollout_status_does_not_blame_a_freeze_that_an_exception_has_lifted(sites: Sites) -> None:
    add_pair(sites)
    sites.start(STRATEGY)
    sites.ctl("set domain global --freeze '2020-01-01/2099-01-01 audit' --yes")
    sites.ctl("rollout override global/sip --ttl 1h --reason 'urgent fix'")
    take_partner_out_of_service(sites)
    sites.push("2.0", STRATEGY)
    sites.wait(40)

    status = sites.ctl("rollout status global/sip", code=None).out

    assert "redundancy group" in status, "set-up failed: the node does not wait for its partner"
    assert "frozen" not in status


def test_a_dry_run_does_not_call_a_node_ready_whose_restart_would_wait_for_its_partner(sites: Sites) -> None:
    add_pair(sites)
    take_partner_out_of_service(sites)
    sites.wait(10)

    (forecast,) = sites.ctl("command restart n1 --component sip --dry-run -o json").json["forecasts"]

    assert not forecast.get("readyCount")


def test_a_node_whose_rollout_step_an_incomplete_backlog_holds_is_shown_as_held(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The zone owns the policy and has two free slots."""
    use_small_batches(monkeypatch)
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    sites.start(STRATEGY, "zone/sip")
    disconnect(sites, zone)
    root.ctl("set policy zone/sip --version sip=2.0 --yes")
    root.ctl("rollout pause zone/sip --reason mistake")
    sync_until_withdrawal(sites, zone, monkeypatch)
    sites.wait(60)
    assert zone.attention("BACKLOG_HELD"), "set-up failed: nothing is held"
    assert node.version == "1.0"

    delays = zone.node("n1").drift.delays

    assert DELAY_REASON_HELD in [delay.reason for delay in delays], [delay.message for delay in delays]


def explanation(sites: Sites, node: str) -> str:
    return sites.ctl(f"get drift {node}").out


def test_offline_node(sites: Sites) -> None:
    daemon = sites.add_node("n1")
    sites.ctl("create policy global/sip --config sip:ttl=1 --yes")
    sites.wait(40)
    daemon.host.stop()
    sites.wait(60)
    sites.ctl("set policy global/sip --config sip:ttl=2 --yes")
    sites.wait(20)
    text = explanation(sites, "n1")
    assert "configuration.ttl" in text
    assert re.search(r"(?i)offline|connect", text), text


def test_member_of_a_pair_that_is_itself_in_maintenance(sites: Sites) -> None:
    sites.add_pair("sbc")
    sites.ctl("set domain global --redundancy-label pair --yes")
    sites.ctl("create policy global/sip --config sip:ttl=1 --yes")
    sites.wait(120)
    sites.ctl("set lifecycle sbc-b enter-maintenance --duration 1h --reason fan")
    sites.ctl("set policy global/sip --config sip:ttl=2 --yes")
    sites.wait(20)
    text = explanation(sites, "sbc-b")
    assert "configuration.ttl" in text
    assert re.search(r"(?i)maintenance|(not in|out of) service", text), text


@pytest.mark.parametrize("strategy", [STRATEGY, None], ids=["rollout", "edit"])
@pytest.mark.parametrize(
    ("reason", "command"),
    [
        ("FREEZE", "set domain global --freeze '2020-01-01/2099-01-01 audit' --yes"),
        ("WINDOW", "set domain global --yes --maintenance-window WINDOW"),
        ("OBSERVE_ONLY", "set domain global --observe-only --yes"),
        ("MAINTENANCE", "set lifecycle n1 enter-maintenance --duration 4h --reason fan"),
        ("QUARANTINE", "set lifecycle n1 quarantine --reason seal --exit-condition inspected"),
        ("GROUP", "set lifecycle n2 enter-maintenance --duration 4h --reason fan"),
    ],
)
def test_one_command_says_why_a_node_waits_and_its_remedy_works(
    sites: Sites, reason: str, command: str, strategy: Strategy | None
) -> None:
    sites.ctl("set domain global --redundancy-label pair --yes")
    node = sites.add_node("n1", pair="oslo")
    sites.add_node("n2", pair="oslo" if reason == "GROUP" else "bergen")
    sites.ctl(command.replace("WINDOW", format_window(120, 180)))
    sites.push("2.0", strategy)
    sites.wait(20)

    summary = sites.ctl("describe node n1 --summary").out

    assert re.findall(r"^waiting: +(\w+)", summary, re.MULTILINE) == [reason]
    assert ("set by user:" in summary) == (reason != "GROUP")
    assert node.version == "1.0"
    assert ("can cause an outage" in summary) == (reason == "GROUP")
    (remedy,) = list_remedies(summary)
    sites.ctl(remedy)
    sites.wait_until(lambda: node.version == "2.0", timeout_s=120)


def test_a_wait_names_its_author_only_to_the_viewers_of_the_authors_domain(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    sites.add_node("n1", zone)
    viewer = sites.fleet.add_user("vera", "viewer", "zone")
    sites.ctl("set domain global --freeze '2020-01-01/2099-01-01 audit' --yes")
    sites.push("2.0", None)
    sites.wait(20)

    def describe(user: str) -> str:
        return sites.fleet.root.ctl("describe node n1 --summary", user=user).out

    assert "set by user:" in describe(sites.fleet.root.admin)
    assert "FREEZE" in describe(viewer)
    assert "set by user:" not in describe(viewer)


def test_the_remedy_for_a_group_keeps_the_exception_from_a_freeze(sites: Sites) -> None:
    sites.ctl("set domain global --redundancy-label pair --yes")
    node, _ = sites.add_node("n1", pair="oslo"), sites.add_node("n2", pair="oslo")
    sites.ctl("set domain global --freeze '2020-01-01/2099-01-01 audit' --yes")
    take_partner_out_of_service(sites)
    sites.push("2.0", STRATEGY)

    for _ in ("FREEZE", "GROUP"):
        sites.wait(10)
        sites.ctl(list_remedies(sites.ctl("describe node n1 --summary").out)[0])

    sites.wait_until(lambda: node.version == "2.0", timeout_s=120)


def test_the_remedy_for_a_freeze_lifts_it_only_in_the_nodes_domain(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    node, bystander = sites.add_node("n1", zone), sites.add_node("n2")
    sites.ctl("set domain global --freeze '2020-01-01/2099-01-01 audit' --yes")
    sites.push("2.0", None)
    sites.wait(10)

    sites.ctl(*list_remedies(sites.ctl("describe node n1 --summary").out))

    sites.wait_until(lambda: node.version == "2.0", timeout_s=120)
    assert not bystander.versions


def test_get_nodes_shows_filters_and_counts_the_reasons(sites: Sites) -> None:
    sites.add_node("n1")
    sites.add_node("n2")
    take_partner_out_of_service(sites)
    sites.ctl("set domain global --freeze '2020-01-01/2099-01-01 audit' --yes")
    sites.push("2.0", None)
    sites.wait(10)

    assert re.search(r"WAITING\nn1 .* FREEZE\nn2 .* MAINTENANCE,FREEZE\n", sites.ctl("get nodes -o wide").out)
    assert re.search(r"WAITING\nn2 .* MAINTENANCE,FREEZE\n", sites.ctl("get nodes --filter waiting:MAINTENANCE").out)
    assert re.search(r"FREEZE +2 .*\nMAINTENANCE +1 ", sites.ctl("get nodes --count-by waiting").out)
    assert "WAITING" not in sites.ctl("get nodes").out + sites.ctl("get nodes -o wide --as-of 1s").out


@pytest.mark.parametrize(
    "command",
    ["create policy global/sip --version sip=2.0 --soak-time 10s", "create job global/j --action restart"],
    ids=["policy", "job"],
)
def test_a_plan_defers_the_nodes_that_the_gate_stops_and_says_why(sites: Sites, command: str) -> None:
    add_pair(sites)
    take_partner_out_of_service(sites)
    sites.wait(10)

    plan = sites.ctl(f"{command} --dry-run").out

    assert re.search(r"blocker: no node can be updated now.*\(n1: n2 of redundancy group oslo is out of service", plan)
    sites.ctl("set lifecycle n2 leave-maintenance")
    assert "blocker" not in sites.ctl(f"{command} --dry-run").out
    sites.ctl("set domain global --freeze '2020-01-01/2099-01-01 audit' --yes")
    assert re.search(r"blocker: no node can be updated now.*frozen.*audit", sites.ctl(f"{command} --dry-run").out)


@pytest.mark.parametrize("strategy", [STRATEGY, None], ids=["rollout", "edit"])
def test_the_console_shows_a_wait_once(sites: Sites, strategy: Strategy | None) -> None:
    sites.add_node("n1")
    sites.ctl("set domain global --freeze '2020-01-01/2099-01-01 audit' --yes")
    sites.push("2.0", strategy)
    sites.wait(10)

    page = visible_text(console_page(sites.fleet, "/nodes/n1"))

    assert page.count("is frozen") == 1
    assert re.search(r"Waiting: (global/sip \S+|sip) ?: .* is frozen: audit\. Set by user:", page)
    assert "2099-01-01" in page
    assert "souverixctl rollout override global/sip --reason REASON" in page


def test_the_remedy_for_a_waiting_restart_replaces_it_with_an_emergency(sites: Sites) -> None:
    node = sites.add_node("n1")
    sites.ctl("set domain global --freeze '2020-01-01/2099-01-01 audit' --yes")
    sites.ctl("command restart n1 --component sip --ttl 1h")
    sites.wait(5)

    summary = sites.ctl("describe node n1 --summary").out

    assert re.search(r"waiting: +FREEZE +restart sip \(command \S+\): ", summary)
    (remedy,) = list_remedies(summary)
    for command in remedy.split(" && souverixctl "):
        sites.ctl(command)
    sites.wait_until(lambda: node.restarts, timeout_s=60)
    sites.wait(30)
    assert "waiting:" not in sites.ctl("describe node n1 --summary").out
    assert len(node.restarts) == 1


def test_the_end_of_a_soak_is_shown_once(sites: Sites) -> None:
    node = sites.add_node("n1")
    sites.push("2.0", {"soakTime": "600s"})
    sites.wait_until(lambda: node.version == "2.0")
    sites.wait(30)
    sites.ctl("set desired-state n1 --version sip=2.1")
    sites.wait(5)

    (line,) = re.findall(r"waiting: +SOAK.*", sites.ctl("describe node n1 --summary").out)

    assert line.count("until") == 1
    page = visible_text(console_page(sites.fleet, "/nodes/n1"))
    assert re.findall("lasts until|Until", page) == ["lasts until"]


def fail_the_canarys_soak(sites: Sites) -> tuple[Daemon, Daemon]:
    """Returns the canary, which has rolled back, and a node in the next wave."""
    canary, other = sites.add_node("n1"), sites.add_node("n2")
    sites.push("2.0", {"maxUnavailable": 1, "soakTime": "120s", "waves": [{"nodeFilter": "id = n1"}]}, port=1)
    sites.wait_until(lambda: canary.version == "2.0" and canary.is_up)
    sites.wait(20)
    canary.crashes_on = "2.0"
    sites.wait_until(lambda: canary.version == "1.0" and sites.get_state() == "PAUSED")
    sites.wait(30)
    canary.crashes_on = "bad"
    return canary, other


@pytest.mark.parametrize(("name", "reason"), [("n1", "FAILURE"), ("n2", "PAUSE")])
def test_the_remedy_for_a_failed_soak_tests_the_canary_again(sites: Sites, name: str, reason: str) -> None:
    canary, other = fail_the_canarys_soak(sites)

    summary = sites.ctl(f"describe node {name} --summary").out

    assert re.findall(r"^waiting: +(\w+).* failed", summary, re.MULTILINE) == [reason]
    (remedy,) = list_remedies(summary)
    sites.ctl(remedy)
    sites.wait_until(lambda: other.version == "2.0", timeout_s=300)
    assert canary.versions == ["2.0", "1.0", "2.0"]
