"""Which components are held after a controller has lost writes, and what ends the hold."""

from functools import partial

import pytest

from controller.fleet.assignment.policy_statuses import serialize_policy_statuses
from controller.fleet.assignment.record import needs_reassignment
from controller.fleet.assignment.restore_holds import read_restore_hold
from controller.fleet.assignment.restore_review import (
    awaits_first_report,
    find_last_hold_hlc,
    lift_hold,
    release_explained_components,
)
from controller.fleet.assignment.stepping import StartResult
from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.dispatch.desired_state import DesiredStates
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import find_node
from federation.events.aspects import ACTUAL_STATE, NODE_SPEC
from federation.events.incarnations import choose_restored_incarnation
from souverix.internal.v1 import event_pb2
from souverix.v1 import command_pb2, domain_pb2, drift_pb2, node_pb2
from tests.unit.controller.fleet.assignment.assigned_node import (
    NODE,
    SOAK_MS,
    V1,
    V2,
    V3,
    AssignmentHarness,
    component_spec,
    name_of,
    restore,
    site_on_stable_revision,
)

Specs = dict[str, node_pb2.ComponentSpec]


def recover(site: AssignmentHarness, commits: list[event_pb2.Commit]) -> None:
    """Receives lost commits from a peer."""
    for commit in commits:
        for batch in commit.batches:
            site.root.receive("peer", batch)
    release(site)


def release(site: AssignmentHarness) -> None:
    site.submit(partial(release_explained_components, domain=site.domain, subject=NODE))


def site_with_hold(assigned: Specs = V1, running: Specs = V3) -> AssignmentHarness:
    site = site_on_stable_revision(assigned)
    site.configure(drift_correction=domain_pb2.DRIFT_CORRECTION_CORRECT)
    restore(site)
    site.report(running, was_delivered=True)
    return site


def finish_step(site: AssignmentHarness, components: Specs) -> None:
    site.step()
    site.report(components)
    site.follow(SOAK_MS)


@pytest.mark.parametrize(
    ("assigned", "running", "change"),
    [
        (V1, V3, "sip from version 3.0 to 1.0"),
        ({"sip": component_spec("1.0", port=1)}, {"sip": component_spec("1.0", port=2)}, "the configuration of sip"),
        (V1, {"sip": component_spec("1.0", port=2)}, "the configuration of sip"),
        ({"sip": node_pb2.ComponentSpec(updater="removed")}, V3, "sip from version 3.0 to removed"),
        ({}, V3, "nothing in sip, which has no assigned version"),
    ],
    ids=["version", "configuration", "first-configuration", "removal", "unknown-component"],
)
def test_only_the_component_that_a_lost_write_changed_is_held(assigned: Specs, running: Specs, change: str) -> None:
    database = {"db": component_spec("9")}
    site = site_with_hold(assigned | database, running | database)
    assert (site.delivered(), site.node.describe_held_changes()) == (database, change)
    repair = DesiredStates(site.root.state).action_for("a", "n1", command_pb2.Action(apply_desired_state={}))
    assert repair.apply_desired_state.components == ["db"]
    located_node = find_node(site.root.state, NODE)
    assert located_node is not None
    drift = DriftAnalyzer(site.root.state, site.root.now_ms).compute_drift(located_node)
    assert drift.state in (drift_pb2.DRIFT_STATE_OUT_OF_DATE, drift_pb2.DRIFT_STATE_UNKNOWN)


def test_a_held_node_gets_the_superseded_revision_that_it_runs_and_then_a_step() -> None:
    site = site_with_hold(running=V2)
    running_revision = site.edit(V2)
    site.edit(V3)
    assert site.step() is StartResult.NOTHING
    assert needs_reassignment(serialize_policy_statuses(site.node))

    while site.follow().is_changed:
        pass
    release(site)

    assert (site.node.pinned_revision(name_of("base")), site.state()) == (running_revision, None)
    assert not site.node.describe_held_changes()
    assert not needs_reassignment(serialize_policy_statuses(site.node))
    assert site.step() is StartResult.TOOK_SLOT


@pytest.mark.parametrize("obstacle", ["another version", "another component", "abort"])
def test_a_superseded_revision_is_not_pinned_if_that_would_change_the_node(obstacle: str) -> None:
    database = {"db": component_spec("9")}
    site = site_with_hold(V1 | database, V2 | database)
    changes = {"another version": {"sip": component_spec("2.1")}, "another component": {"db": component_spec("10")}}
    site.edit(V2 | database | changes.get(obstacle, {}))
    if obstacle == "abort":
        site.control("ABORT")
    site.edit(V3 | database)

    assert not site.follow().is_changed
    assert site.node.describe_held_changes() == "sip from version 2.0 to 1.0"


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_a_purged_application_is_not_installed_again(is_forgotten: bool) -> None:
    """The agent stops reporting a purged application when it next applies a desired state."""
    site = site_on_stable_revision({"shop": node_pb2.ComponentSpec(target_version="1", updater="files")})

    def report(*states: dict[str, str]) -> None:
        components = [{"name": "shop", "is_application": True, **state} for state in states]
        site.write_report(node_pb2.ActualState(applications={"updaters": ["files"]}, components=components))

    report({"updater": "files", "version": "1"})
    restore(site)
    if not is_forgotten:
        report({"updater": "purged"})
    report()
    assert (site.delivered(), site.node.describe_held_changes()) == ({}, "shop from purged to version 1")
    site.edit({})
    assert site.step() is StartResult.PINNED
    release(site)
    assert not read_restore_hold(site.root.state, "a", NODE)


@pytest.mark.parametrize(
    ("current", "rendered", "is_held"),
    [
        ({"ip": "old"}, {"ip": "lost"}, True),
        ({"ip": "old"}, {}, True),
        ({"ip": "new"}, {"ip": "old"}, False),
        ({"ip": "new"}, {"ip": "new"}, False),
    ],
    ids=["lost-value", "lost-removal", "pending-edit", "repeated-edit"],
)
def test_files_that_were_rendered_with_a_lost_label_are_held(
    current: dict[str, str], rendered: dict[str, str], is_held: bool
) -> None:
    site = site_on_stable_revision()
    site.configure(drift_correction=domain_pb2.DRIFT_CORRECTION_CORRECT)

    def report(labels: dict[str, str]) -> None:
        actual = site.node.report.actual
        actual.components[0].files.CopyFrom(node_pb2.ConfigFiles(label_names=["ip"], labels=labels))
        site.write_report(actual)

    report({"ip": "old"})
    restore(site)
    site.write(NODE_SPEC, node_pb2.NodeSpec(labels=current))
    report(rendered)
    expected = ({}, "the files of sip that use the label ip") if is_held else (V1, "")
    assert (site.delivered(), site.node.describe_held_changes()) == expected
    site.write(NODE_SPEC, node_pb2.NodeSpec(labels=rendered))
    assert site.delivered() == V1


def test_a_node_that_was_offline_since_before_the_backup_is_updated() -> None:
    site = site_on_stable_revision()
    site.override(**V2)
    restore(site)
    site.report(V1)
    assert site.delivered() == V2


def test_a_preinstalled_version_is_replaced() -> None:
    site = AssignmentHarness()
    site.edit(V1, strategy=None)
    restore(site)
    site.join()
    site.report(V3, declared=False)
    assert site.delivered() == V1


def test_drift_after_the_first_report_is_corrected() -> None:
    site = site_with_hold(running=V1)
    assert not read_restore_hold(site.root.state, "a", NODE)
    site.report(V3)
    assert site.delivered() == V1


def test_a_node_waits_for_its_first_report_only_if_the_agent_has_found_a_gap() -> None:
    site = site_on_stable_revision()
    site.write(ACTUAL_STATE, site.node.report.actual, report=("old", 1, 1))

    def awaits(source: str) -> bool:
        return awaits_first_report(site.root.state, site.root.identity, "a", NODE, source)

    assert not awaits("new")
    restore(site)
    assert (awaits("old"), awaits("new")) == (False, True)
    site.report(V1)
    assert not awaits("new")


def test_a_lost_update_that_has_only_started_is_held() -> None:
    site = site_on_stable_revision()
    restore(site)
    actual = node_pb2.ActualState()
    state = actual.components.add(name="sip", version="1.0", version_was_declared=True)
    state.updates.add(version="3.0", state=node_pb2.UPDATE_STATE_APPLYING)
    site.write_report(actual)
    assert site.node.rendered.held == {"sip"}


def test_a_lost_spec_that_the_backlog_applies_later_is_held() -> None:
    site = site_on_stable_revision()
    restore(site)
    for version, held in (("1.0", set()), ("3.0", {"sip"})):
        site.write_report(
            node_pb2.ActualState(components=[{"name": "sip", "version": version, "version_was_declared": True}])
        )
        assert site.node.rendered.held == held


def test_a_held_component_takes_only_the_revision_that_it_runs() -> None:
    site = site_with_hold()
    assert site.policy_status().restore_hold
    site.edit(V2)
    assert site.step() is StartResult.NOTHING
    assert site.policy_status().changes, "the revision would otherwise become stable without a canary"
    site.edit(V3)
    assert site.step() is StartResult.PINNED
    site.report(V3, was_delivered=True)
    site.edit(V2)
    assert site.step() is StartResult.TOOK_SLOT


@pytest.mark.parametrize(("version", "result"), [("5.0", StartResult.PINNED), ("6.0", StartResult.NOTHING)])
def test_a_held_component_takes_one_of_two_pins_only_if_both_lead_to_what_it_runs(
    version: str, result: StartResult
) -> None:
    """The lost write declared only the configuration, so any version would end the hold."""
    site = site_on_stable_revision()
    restore(site)
    actual = node_pb2.ActualState()
    actual.CopyFrom(site.node.report.actual)
    db = actual.components.add(name="db", version="5.0", configuration_was_declared=True)
    db.config_hash = compute_configuration_hash(component_spec(port=1).configuration)
    site.write_report(actual)
    site.edit({"db": component_spec(port=1)}, "port")
    site.edit({"db": component_spec(version)}, "version")

    assert "db" in site.node.rendered.held
    assert site.step("version") is result


def test_an_open_step_from_the_backup_is_not_delivered() -> None:
    site = site_on_stable_revision()
    site.edit(V2)
    site.step()
    restore(site)
    site.report(V3, was_delivered=True)
    assert not site.delivered()
    site.follow(SOAK_MS)
    assert site.policy_status().restore_hold


def test_only_a_recovered_report_of_what_runs_ends_the_hold() -> None:
    site = site_on_stable_revision()
    end = len(site.root.commits)
    site.report(V2, was_delivered=True)
    middle = len(site.root.commits) - end
    site.report(V3, was_delivered=True)
    lost_commits = restore(site, end)
    site.report(V3, was_delivered=True)
    recover(site, lost_commits[:middle])
    assert site.node.rendered.held
    recover(site, lost_commits[middle:])
    assert not site.node.rendered.held


def test_a_report_that_was_already_held_explains_nothing_after_a_second_restore() -> None:
    site = site_on_stable_revision()
    end = len(site.root.commits)
    restore(site)
    site.report(V3, was_delivered=True)
    lost_commits = restore(site, end)
    site.report(V3, was_delivered=True)
    recover(site, lost_commits)
    site.report(V3, was_delivered=True)
    assert site.node.rendered.held


def test_a_command_lifts_no_later_hold() -> None:
    site = site_on_stable_revision()
    earlier_hlc = site.root.submit(lambda proposal: proposal.tick())
    restore(site)
    site.report(V3, was_delivered=True)
    site.submit(lambda proposal: lift_hold(proposal, "a", NODE, earlier_hlc))
    assert (site.step(), site.delivered()) == (StartResult.NOTHING, {})
    site.submit(lambda proposal: lift_hold(proposal, "a", NODE, proposal.tick()))
    site.report(V3, was_delivered=True)
    assert site.step() is StartResult.TOOK_SLOT
    assert site.delivered() == V1


@pytest.mark.parametrize("running", [V2, V3], ids=["changed", "reinstalled"])
def test_a_command_in_a_backup_does_not_lift_the_hold_again(running: Specs) -> None:
    site = site_with_hold(running=V3)
    lift = partial(lift_hold, domain="a", subject=NODE, last_hold_hlc=find_last_hold_hlc(site.root.state, "a", ["n1"]))
    end = len(site.root.commits)
    site.submit(lift)
    restore(site, end)
    site.report(running, was_delivered=True)
    site.submit(lift)
    assert (site.step(), site.delivered()) == (StartResult.NOTHING, {})
    site.submit(lambda proposal: lift_hold(proposal, "a", NODE, find_last_hold_hlc(proposal, "a", ["n1"])))
    assert site.step() is StartResult.TOOK_SLOT
    assert site.delivered() == V1


def test_a_hold_from_a_clock_that_was_ahead_can_be_lifted() -> None:
    site = site_on_stable_revision()
    site.root.now_ms += 3_600_000
    restore(site)
    site.report(V3, was_delivered=True)
    site.root.now_ms -= 3_600_000
    site.submit(lambda proposal: lift_hold(proposal, "a", NODE, find_last_hold_hlc(proposal, "a", ["n1"])))
    site.report(V3, was_delivered=True)
    assert site.step() is StartResult.TOOK_SLOT
    assert site.delivered() == V1


def test_a_step_from_stale_data_does_not_replace_a_lost_later_one() -> None:
    site = site_on_stable_revision()
    site.edit(V2)
    end = len(site.root.commits)
    finish_step(site, V2)
    site.edit(V3)
    finish_step(site, V3)
    lost_commits = restore(site, end)
    assert site.step() is StartResult.TOOK_SLOT
    recover(site, lost_commits)
    assert (site.node.rendered.components, site.delivered()) == (V3, {})


def test_a_step_from_stale_data_does_not_undo_a_lost_rollback() -> None:
    site = site_on_stable_revision()
    site.edit(V2)
    end = len(site.root.commits)
    finish_step(site, V2)
    site.control("ABORT")
    finish_step(site, V1)
    lost_commits = restore(site, end)
    assert site.step() is StartResult.TOOK_SLOT
    recover(site, lost_commits)
    assert site.node.rendered.components == V1


def test_a_clock_that_was_ahead_during_the_restore_causes_no_later_hold() -> None:
    site = site_on_stable_revision()
    site.configure(drift_correction=domain_pb2.DRIFT_CORRECTION_CORRECT)
    root = site.root
    root.start_incarnation(choose_restored_incarnation(root.identity.incarnation, root.now_ms + 3_600_000, b""))
    site.report(V1, was_delivered=True)
    site.override(**V2)
    site.override(**V3)
    site.report(V2)
    assert site.delivered() == V3
