"""Nodes that wait, are offline or join later defeat neither waves, nor the disruption budget, nor the status."""

import re

import pytest

from tests.fleet.sites import RESTART_S, Sites, format_window

ONE = {"maxUnavailable": 1, "soakTime": "10s"}
LAB_WAVE = {"name": "lab", "nodeFilter": "id = lab"}
LAB = {"waves": [LAB_WAVE], "soakTime": "10s"}
RINGS = {"waves": [LAB_WAVE, {"name": "pilot", "nodeFilter": "id = pilot"}], "soakTime": "10s"}
SIDES = {"waves": [{"nodeFilter": "labels.side = a"}], "soakTime": "10s"}

#: A node ID that a 99 % wave of the policy global/sip does not include.
OUTSIDE_99_PERCENT = "n70"


@pytest.mark.smoke("Rollouts")
def test_waves_keep_their_order_in_a_maintenance_window(sites: Sites) -> None:
    """The lab may be updated at any time, and production only in its window. The release fails only in production."""
    zone = sites.fleet.add_controller("zone")
    lab = sites.add_node("lab")
    pilot, other = sites.add_node("pilot", zone), sites.add_node("n1", zone)
    pilot.crashes_on = other.crashes_on = "2.0"
    sites.start(strategy := RINGS | {"onFailure": "abort"})
    sites.ctl("set domain zone --yes --maintenance-window", window := format_window(3, 120))

    sites.push("2.0", strategy)
    sites.wait(60)

    status = sites.ctl("rollout status global/sip").out
    assert (lab.version, sites.get_state()) == ("2.0", "RUNNING")
    assert re.search(rf"pilot: 1 node waiting, such as pilot until \S+T{window[:5]}:00Z", status)
    assert f"domains/zone allows changes only during {window}; to proceed without this wave" in status
    assert not sites.fleet.root.attention("ROLLOUT_BLOCKED")

    sites.wait_until(lambda: pilot.restarts)
    sites.wait(50)
    assert (other.versions, sites.get_state(), lab.version) == ([], "ABORTED", "1.0")


@pytest.mark.parametrize("state", ["RUNNING", "TAIL"])
def test_the_status_explains_nodes_that_wait_for_an_earlier_wave_of_their_own_domain(sites: Sites, state: str) -> None:
    zone = sites.fleet.add_controller("zone")
    sites.add_node("lab", side="a")
    _, standby = sites.add_pair("oslo", zone)
    other = sites.add_node("n1", zone)
    sites.ctl("set domain zone --redundancy-label pair --yes")
    sites.start(SIDES)
    standby.host.stop()
    if state == "TAIL":
        other.host.stop()
    sites.wait_until(lambda: sites.fleet.root.node_ids("id = oslo-b AND mode != LIVE AND mode != DELAYED"), step_s=10)

    sites.push("2.0", SIDES)
    if state == "TAIL":
        sites.wait_until(lambda: sites.get_state() == "TAIL", step_s=10)
        other.host.start()
    sites.wait(60)

    reason = sites.ctl("get rollout global/sip -o json").json["rollout"].get("reason", "")
    assert (sites.get_state(), other.versions) == (state, [])
    assert "later waves of zone wait for oslo-a, because oslo-b of redundancy group oslo is offline" in reason
    assert sites.fleet.root.attention("ROLLOUT_BLOCKED")
    standby.host.start()
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)


def test_one_frozen_zone_holds_the_promotion_only_until_its_wave_has_evidence(sites: Sites) -> None:
    frozen = sites.fleet.add_controller("frozen")
    sites.add_node("lab")
    late, early = sites.add_node("n1", frozen), sites.add_node("n2")
    sites.start(LAB)
    sites.ctl("set domain frozen --yes --freeze '2000-01-01/2100-01-01 holidays'")
    sites.ctl("set desired-state n2 --maintenance-window", format_window(3, 120))

    sites.push("2.0", LAB)
    sites.wait(60)
    assert sites.get_state() == "RUNNING"

    sites.wait_until(lambda: sites.get_state() == "TAIL", step_s=10)
    assert (early.versions, late.versions) == (["2.0"], [])


@pytest.mark.parametrize("first_wave", [LAB_WAVE, {"percent": 99}])
def test_production_is_not_the_canary_while_the_lab_awaits_its_window(
    sites: Sites, first_wave: dict[str, object]
) -> None:
    lab, production = sites.add_node("lab"), sites.add_node(OUTSIDE_99_PERCENT)
    sites.start(strategy := LAB | {"waves": [first_wave]})
    sites.ctl("set desired-state lab --maintenance-window", format_window(2, 120))

    sites.push("2.0-bad", strategy)
    sites.wait_until(lambda: lab.restarts or production.restarts)

    assert production.versions == []


def test_a_filter_that_matches_no_node_stalls_until_the_suggested_command_is_run(sites: Sites) -> None:
    production = sites.add_node("n1")
    sites.start(LAB)

    sites.push("2.0", LAB)
    sites.wait(60)

    (item,) = sites.fleet.root.attention("ROLLOUT_BLOCKED")
    assert production.versions == []
    assert "lab: no node that matches the wave's filter" in item.cause
    sites.ctl(re.findall(r"`souverixctl (.+)`", item.cause)[0], "--yes")
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)
    assert production.versions == ["2.0"]


def test_a_repair_is_not_the_canary_of_a_wave_with_a_filter(sites: Sites) -> None:
    lab, broken = sites.add_node("lab"), sites.add_node("n1")
    sites.start(strategy := LAB | {"maxUnavailable": 2})
    sites.push("2.0", strategy)
    sites.wait_until(lambda: broken.restarts)
    broken.crashes_on = ".0"  # The rollback to 1.0 fails too.
    sites.wait_until(lambda: sites.get_state() == "PAUSED", step_s=10)
    lab.host.stop()
    production = sites.add_node("n2")
    sites.wait(60)

    sites.push("2.1", strategy)
    sites.wait_until(lambda: broken.version == "2.1")
    sites.wait(60)
    assert "2.1" not in production.versions
    assert "lab: no node that matches" in sites.ctl("rollout status global/sip").out

    lab.host.start()
    sites.wait_until(lambda: production.version == "2.1", step_s=10)


def test_a_wave_in_an_observe_only_domain_names_the_remedy(sites: Sites) -> None:
    sites.add_node("lab")
    sites.start(LAB)
    sites.ctl("set domain global --observe-only")
    sites.push("2.0", LAB)
    sites.wait(15)

    (item,) = sites.fleet.root.attention("ROLLOUT_BLOCKED")
    assert "rollout promote" not in item.cause
    sites.ctl(re.findall(r"`souverixctl (.+)`", item.cause)[0])
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)


def test_a_returning_zone_follows_the_waves(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    sites.add_node("lab", side="a")
    first, second = (sites.add_node(side, zone, side=side) for side in "ab")
    sites.start(SIDES)
    sites.fleet.partition(zone)
    sites.wait(15)
    sites.push("2.0", SIDES)
    sites.wait_until(lambda: sites.get_state() == "TAIL", step_s=10)

    sites.fleet.heal(zone)
    sites.wait_until(lambda: first.restarts)
    assert "waiting for wave 1 in zone" in zone.ctl("rollout status global/sip").out
    sites.wait_until(lambda: second.restarts)

    assert second.restarts[0][0] - first.restarts[0][0] > RESTART_S


def test_a_new_node_that_rolls_back_does_not_count_as_updated(sites: Sites) -> None:
    sites.add_node("n1")
    sites.start(ONE)
    sites.push("2.0", ONE)
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)

    new = sites.add_node("n2")
    new.crashes_on = "2.0"
    sites.wait_until(lambda: new.versions == ["2.0", "1.0"])
    sites.wait(15)

    status = sites.ctl("rollout status global/sip")
    assert "updated: 1/2; 1 unapplied" in status.err
    assert "SAFE" not in status.out
    assert re.search("n2 .* UNAPPLIED +sip differs from its assigned spec", status.out)


def test_a_node_without_the_component_does_not_count_as_updated(sites: Sites) -> None:
    sites.add_node("n1")
    sites.ctl("create policy global/typo --version sipp=2.0 --max-unavailable 1 --yes")
    sites.wait_until(lambda: sites.get_state("global/typo") == "BLOCKED")

    status = sites.ctl("rollout status global/typo")

    assert "updated: 0/1; 1 unapplied" in status.err
    assert "the node does not have the component sipp" in status.out


@pytest.mark.parametrize(("state", "updated_count"), [("COMPLETED", 2), ("TAIL", 1)])
def test_a_node_counts_as_updated_only_while_it_reports_the_revision(
    sites: Sites, state: str, updated_count: int
) -> None:
    drifting, _, third = (sites.add_node(name) for name in ("n1", "n2", "n3"))
    sites.start(ONE)
    if state == "TAIL":
        third.host.stop()
        sites.wait(45)
    sites.push("2.0", ONE)
    sites.wait_until(lambda: sites.get_state() == state, step_s=10)

    drifting.version = "1.5"
    sites.wait(90)

    assert f"updated: {updated_count}/3" in sites.ctl("rollout status global/sip").err


def test_nodes_that_a_tag_adds_to_a_bad_release_respect_its_budget_and_pause_it(sites: Sites) -> None:
    first, second = sites.add_node("n1"), sites.add_node("n2")
    sites.ctl("create policy global/trial --node-tag trial --version sip=2.0-bad --max-unavailable 1 --yes")
    sites.wait_until(lambda: sites.get_state("global/trial") == "COMPLETED")

    for daemon in (first, second):
        sites.ctl("set node", daemon.name, "--tag=trial")
    sites.wait(60)

    status = sites.ctl("rollout status global/trial")
    assert sorted([first.versions, second.versions]) == [[], ["2.0-bad", "1.0"]]
    assert "PAUSED" in status.out
    assert "updated: 0/2; 1 failed" in status.err


def test_a_promotion_skips_the_waves_once_it_is_approved(sites: Sites) -> None:
    lab, production = sites.add_node("lab"), sites.add_node("production")
    sites.start(LAB)
    lab.host.stop()
    sites.push("2.0", LAB)
    approver = sites.fleet.add_user("bob", "domain-admin")
    sites.ctl("set domain global --requires-approval")
    revision = sites.ctl("get rollout global/sip -o json").json["rollout"]["revision"]
    undo = sites.ctl(f"rollout undo global/sip --to-revision {revision} --skip-waves", code=None)
    assert "souverixctl rollout promote global/sip" in " ".join(undo.err.split())

    assert "another user must approve" in sites.ctl("rollout promote global/sip").err
    assert "another user must approve" in sites.ctl("rollout approve global/sip", code=None).err
    sites.wait(30)
    assert production.version == "1.0"

    sites.ctl("rollout approve global/sip", user=approver)
    sites.wait_until(lambda: production.version == "2.0", step_s=10)
    assert re.search(r"\bpromote\b", sites.ctl("get audit").out)


def test_a_resume_says_that_a_changed_release_keeps_the_rollout_paused(sites: Sites) -> None:
    lab = sites.add_node("lab")
    sites.start(LAB)
    lab.host.stop()
    sites.push("2.0", LAB)
    sites.publish("2.0")
    sites.wait_until(lambda: sites.get_state() == "PAUSED")

    resume = sites.ctl("rollout resume global/sip")

    assert "rollout global/sip is still paused" in resume.out
    assert "souverixctl rollout retry global/sip" in " ".join(resume.err.split())


@pytest.mark.parametrize("earlier_version", ["1.0", ""])
def test_an_undo_withdraws_the_pending_update_of_a_borrowed_canary(sites: Sites, earlier_version: str) -> None:
    """The node still reports version 1.0, so the undo changes no node and borrows no canary."""
    canary = sites.add_node(OUTSIDE_99_PERCENT)
    sites.push(earlier_version, strategy := {"waves": [{"percent": 99}], "soakTime": "10s"}, port=5060)
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)
    canary.is_downloading = True
    sites.push("2.0", strategy, port=5060)
    sites.wait_until(lambda: "downloading" in sites.ctl("rollout status global/sip").out)

    sites.ctl("rollout undo global/sip --yes")
    sites.wait(5)
    canary.is_downloading = False
    # A safety check withholds a configuration whose component no longer has a declared version.
    sites.wait_until(lambda: sites.get_state() == ("COMPLETED" if earlier_version else "BLOCKED"), step_s=10)

    assert "2.0" not in canary.versions


@pytest.mark.parametrize("revert", ["undo", "edit"])
def test_a_revert_withdraws_a_pending_update_before_it_reaches_the_wave(sites: Sites, revert: str) -> None:
    lab, other = sites.add_node("lab"), sites.add_node("n1", sites.fleet.add_controller("zone"))
    sites.start(LAB)
    other.is_downloading = True
    sites.push("2.0", LAB)
    sites.wait_until(lambda: "downloading" in sites.ctl("rollout status global/sip").out)

    lab.has_calls = True
    if revert == "undo":
        sites.ctl("rollout undo global/sip --yes")
    else:
        sites.push("1.0", LAB)
    sites.wait(5)
    assert "withdrawing revision 2-" in sites.ctl("rollout status global/sip").out
    other.is_downloading = False
    sites.wait(60)
    assert (lab.version, other.versions, sites.get_state()) == ("2.0", [], "RUNNING")

    lab.has_calls = False
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)
    assert (lab.version, other.versions) == ("1.0", [])


def test_the_status_names_the_superseded_revision_of_a_node_that_waits_for_its_wave(sites: Sites) -> None:
    lab, other = sites.add_node("lab"), sites.add_node("n1")
    sites.start(LAB)
    sites.push("2.0", LAB)
    sites.wait_until(lambda: other.restarts, step_s=1)

    lab.has_calls = True
    sites.ctl("rollout undo global/sip --yes")
    sites.wait(5)

    status = sites.ctl("rollout status global/sip").out
    assert re.search(r"n1 .* READY +wave . has not started; the node is still assigned revision 2-", status)


def test_an_edit_does_not_withdraw_an_undo_that_a_hook_postpones(sites: Sites) -> None:
    lab, other = sites.add_node("lab"), sites.add_node("n1")
    sites.start(LAB)
    sites.push("2.0", LAB)
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)
    other.has_calls = True
    sites.ctl("rollout undo global/sip --yes")
    sites.wait_until(lambda: "calls in progress" in sites.ctl("rollout status global/sip").out)

    lab.has_calls = True
    sites.ctl("set policy global/sip --version sip=2.1 --yes")
    sites.wait(60)
    other.has_calls = False
    sites.wait(60)

    assert other.versions == ["2.0", "1.0"]


def test_an_air_gapped_site_withdraws_a_pending_update_when_it_imports_an_undo(sites: Sites) -> None:
    root, island = sites.fleet.root, sites.fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    sites.add_node("n1")
    remote = sites.add_node("i1", island)
    island.send_bundle(root)
    for version in ("1.0", "2.0"):
        remote.is_downloading = version == "2.0"
        sites.push(version, ONE)
        sites.wait(100)
        root.send_bundle(island)
        sites.wait(30)
        island.send_bundle(root)
    assert "downloading" in island.ctl("rollout status global/sip").out

    sites.ctl("rollout undo global/sip --yes")
    root.send_bundle(island)
    sites.wait(5)
    remote.is_downloading = False
    sites.wait(60)

    assert "is withheld until it is stable" in island.ctl("rollout status global/sip").out
    assert remote.versions == []
