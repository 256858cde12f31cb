"""A node that gets only part of a change never clears it for other nodes."""

from tests.fleet.sites import Sites

LAB_FIRST = {"waves": [{"nodeFilter": 'labels.stage = "lab"'}], "soakTime": "10s"}
#: The first wave is empty, so it borrows a canary.
BORROWING = {"waves": [{"percent": 1}], "soakTime": "10s"}


def get_status(sites: Sites) -> str:
    return sites.ctl("rollout status global/sip", code=None).out


def test_a_node_whose_override_hides_the_new_version_is_not_a_canary(sites: Sites) -> None:
    daemons = [sites.add_node("lab", stage="lab"), sites.add_node("n1")]
    sites.start(LAB_FIRST, port=5060)
    sites.ctl("set desired-state lab --version sip=1.0")
    sites.commit("2.0-bad", LAB_FIRST, port=5061)
    plan = sites.ctl("diff -f", sites.file, code=None)
    assert "would stall, because none of its connected nodes would get the whole change" in plan.out + plan.err
    sites.run_ci()
    sites.wait(60)

    assert not any("2.0-bad" in daemon.versions for daemon in daemons)
    status = get_status(sites)
    assert "SAFE" not in status
    assert "no node that matches the wave's filter is available as a canary" in status
    assert "in the last wave, because the node's override hides part of the change" in status

    sites.ctl("set desired-state lab --version sip=2.0-bad")
    sites.wait_until(lambda: sites.get_state() == "PAUSED", step_s=5)
    assert "2.0-bad" not in daemons[1].versions


def test_an_override_during_the_download_keeps_a_canary_from_counting_even_after_its_removal(sites: Sites) -> None:
    lab, other = sites.add_node("lab", stage="lab"), sites.add_node("n1")
    sites.start(LAB_FIRST, port=5060)
    lab.is_downloading = True
    sites.push("2.0-bad", LAB_FIRST, port=5061)
    sites.wait(10)
    sites.ctl("set desired-state lab --version sip=1.0")
    sites.wait(5)
    lab.is_downloading = False
    sites.wait_until(lambda: "OVERRIDDEN" in get_status(sites), step_s=10)

    sites.ctl("set desired-state lab --version sip=")
    sites.wait(30)

    assert "2.0-bad" in lab.versions
    assert "2.0-bad" not in other.versions
    assert "SAFE" not in get_status(sites).split()


def test_an_updated_node_whose_version_is_overridden_later_does_not_count_as_updated(sites: Sites) -> None:
    for name in "ab":
        sites.add_node(name)
    sites.start(BORROWING, port=5060)
    sites.push("2.0", BORROWING, port=5060)
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)
    sites.ctl("set desired-state a --config sip:port=5061")
    sites.ctl("set desired-state b --version sip=1.0")
    sites.wait(40)
    status = get_status(sites)
    assert "SAFE  1 node updated" in status
    assert [line.split()[0] for line in status.splitlines() if "overridden by" in line] == ["b"]


def test_a_wave_borrows_a_node_that_gets_the_whole_change_even_from_another_zone(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    daemons = [sites.add_node("a"), sites.add_node("b", zone), sites.add_node("c", zone)]
    sites.start(BORROWING, port=5060)
    for name in "ab":
        sites.ctl(f"set desired-state {name} --version sip=1.0")
    sites.wait(5)
    for daemon in daemons:
        daemon.restarts.clear()
    sites.push("2.0-bad", BORROWING, port=5061)

    sites.wait_until(lambda: sites.get_state() == "PAUSED", step_s=5)
    assert [daemon.name for daemon in daemons if daemon.restarts] == ["c"]


def test_if_no_node_gets_the_whole_change_then_each_is_a_canary(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    first, second = sites.add_node("a", zone), sites.add_node("b", zone)
    sites.start(BORROWING, port=5060)
    sites.ctl("set desired-state a --version sip=1.0")
    sites.ctl("set desired-state b --config sip:port=5060")
    sites.wait(5)
    second.has_calls = True
    sites.push("2.0", BORROWING, port=5061)
    sites.wait(60)

    assert "5061" in first.config_file.read_text()
    assert sites.get_state() == "RUNNING"
    status = get_status(sites)
    assert "SAFE" not in status
    assert "no available node gets the whole change, so nodes are updated one at a time" in status

    second.has_calls = False
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=5)
    assert (first.version, second.version) == ("1.0", "2.0")


def test_a_node_that_lacks_a_changed_component_is_not_a_canary(sites: Sites) -> None:
    sites.add_node("lab", stage="lab")
    exporter = sites.add_exporter(sites.add_node("n1"))
    sites.start(LAB_FIRST)
    plan = sites.ctl("set policy global/sip --version sip=2.0 --version exporter=2.0-bad --yes")
    sites.wait(60)

    assert not exporter.versions
    assert "would stall, because none of its connected nodes would get the whole change" in plan.out + plan.err
    assert "in the last wave, because the node does not have the component exporter" in get_status(sites)
