"""A user of one domain cannot bypass an upstream approval, or learn of the policies and jobs of other domains."""

import pytest
from grpc import RpcError, StatusCode

from souverix.v1 import controller_pb2, rollout_pb2
from tests.fleet.fleet import Fleet
from tests.fleet.sites import Sites
from tools.lab.stubs import Stub

STRATEGY = {"maxUnavailable": 10, "soakTime": "10s"}


@pytest.fixture
def east_admin(fleet: Fleet) -> str:
    """Adds the domains east and west, with a node each. Returns a user who has roles only in east."""
    for domain in ("east", "west"):
        fleet.root.ctl(f"create domain {domain} --parent global")
        fleet.root.ctl(f"create node {domain}-1 --domain {domain} --tag {domain}")
    fleet.root.ctl("create role-binding east/audit --role auditor --member user:eva")
    return fleet.add_user("eva", "domain-admin", "east")


def create_rollouts(fleet: Fleet, name: str, tag: str) -> None:
    """Creates a staged policy and a job, both with the given name, for the nodes with a tag."""
    fleet.root.ctl(f"create policy {name} --node-tag {tag} --config sip:port=2 --wave 10% --yes")
    fleet.root.ctl(f"create job {name} --action 'restart sip' --filter tags:{tag} --yes")
    fleet.advance(seconds=15)


def release_with_approval(sites: Sites) -> None:
    approver = sites.fleet.add_user("bob", "domain-admin")
    sites.ctl("set domain global --requires-approval")
    sites.ctl("set policy global/sip --version sip=2.0 --yes")
    sites.ctl("rollout approve global/sip", user=approver)


def test_a_zone_can_abort_an_approved_release_only_until_it_has_finished_it(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    sites.fleet.use_local_admin(zone)
    node, straggler = (sites.add_node(name, zone) for name in ("n1", "n2"))
    sites.start(STRATEGY)
    straggler.host.stop()
    release_with_approval(sites)
    sites.wait_until(lambda: sites.get_state() == "TAIL", step_s=10)
    zone.ctl("rollout abort global/sip --dry-run")
    straggler.host.start()
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)
    zone.ctl("create domain annex --parent zone")

    for controller, domain in ((zone, "annex"), (zone, "zone"), (sites.fleet.root, "zone")):
        error = controller.ctl(f"rollout abort global/sip --in {domain}", code=None).err
        assert "souverixctl rollout undo global/sip" in " ".join(error.split())
    zone.ctl("rollout pause global/sip")
    sites.wait(30)

    assert node.versions == ["2.0"]


def test_a_finished_zone_cannot_make_itself_unfinished_to_abort_an_approved_release(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    sites.fleet.use_local_admin(zone)
    for domain in ("done", "late"):
        zone.ctl(f"create domain {domain} --parent zone")
    node, straggler = (sites.add_node(name, zone) for name in ("n1", "n2"))
    zone.ctl("set placement n1 --domain done")
    zone.ctl("set placement n2 --domain late")
    sites.start(STRATEGY)
    straggler.host.stop()
    release_with_approval(sites)
    sites.wait_until(lambda: sites.get_state() == "TAIL", step_s=10)

    zone.ctl("set placement n2 --domain done")
    sites.wait(10)

    assert "rollout undo" in " ".join(zone.ctl("rollout abort global/sip --in done", code=None).err.split())
    assert node.versions == ["2.0"]


def test_an_abort_in_a_new_subdomain_returns_to_the_release_that_its_parent_has_finished(sites: Sites) -> None:
    node = sites.add_node("n1")
    sites.push("1.0", None)
    sites.push("2.0", STRATEGY)
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)
    sites.push("3.0", STRATEGY | {"waves": [{"nodeFilter": "id = lab"}]})
    sites.ctl("create domain annex --parent global")
    sites.ctl("set placement n1 --domain annex")
    sites.wait(10)

    sites.ctl("rollout abort global/sip --in annex")
    sites.wait(30)

    assert node.versions == ["2.0"]


def test_an_air_gapped_site_can_abort_an_approved_release_that_it_has_finished(sites: Sites) -> None:
    fleet = sites.fleet
    island = fleet.add_air_gapped_controller("island")
    fleet.root.send_bundle(island)
    sites.add_node("n1")
    node = sites.add_node("i1", island)

    def deliver() -> None:
        sites.wait_until(lambda: sites.get_state() in ("TAIL", "COMPLETED"), step_s=10)
        fleet.root.send_bundle(island)
        sites.wait_until(lambda: "COMPLETED" in island.ctl("get rollout global/sip").out, step_s=10)

    sites.push("1.0", STRATEGY)
    deliver()
    release_with_approval(sites)
    deliver()
    assert node.version == "2.0"

    island.ctl("rollout abort global/sip")

    sites.wait_until(lambda: node.version == "1.0", step_s=10)


def test_a_hidden_policy_or_job_is_reported_like_a_missing_one(fleet: Fleet, east_admin: str) -> None:
    api = Stub(fleet.root.channel(east_admin))

    def probe() -> list[tuple[StatusCode, str | None]]:
        errors = []
        for source in ("policies/west.sip", "policies/global.sip", "jobs/west.sip", "jobs/global.sip"):
            for action in rollout_pb2.RolloutAction.keys()[1:]:
                for etag in ("", "any"):
                    request = rollout_pb2.ControlRolloutRequest(
                        name=f"domains/east/{source}", action=action, reason="test", etag=etag
                    )
                    with pytest.raises(RpcError) as error:
                        api.ControlRollout(request)
                    errors.append((error.value.code(), error.value.details()))
        return errors

    errors_while_missing = probe()
    create_rollouts(fleet, "west/sip", "west")
    create_rollouts(fleet, "global/sip", "west")

    assert probe() == errors_while_missing


def test_no_list_names_a_hidden_upstream_policy_or_job(fleet: Fleet, east_admin: str) -> None:
    create_rollouts(fleet, "global/for-west", "west")
    create_rollouts(fleet, "global/for-east", "east")
    fleet.root.ctl("rollout pause global/for-west")
    kinds = ("policies", "jobs", "rollouts", "commands", "attention", "conflicts", "audit", "nodes", "domains")

    for kind in (*kinds, "events east-1", "event-log"):
        listing = fleet.root.ctl(f"get {kind} -o json", user=east_admin).out
        assert "for-west" not in listing, kind
    assert "domains/east/runs/global.for-east" in listing
    assert "domains/east/jobruns/global.for-east" in listing


def test_the_event_log_hides_the_records_of_a_hidden_rollout(fleet: Fleet, east_admin: str) -> None:
    create_rollouts(fleet, "global/for-west", "west")
    fleet.root.ctl("rollout override global/for-west --in east --reason test")
    api = Stub(fleet.root.channel(east_admin))

    for subject in ("runs/global.for-west", "jobruns/global.for-west", "exceptions/global.policies.for-west"):
        request = controller_pb2.ListLogEventsRequest(resource=f"domains/east/{subject}")
        event = fleet.root.api.ListLogEvents(request).events[0]

        assert not api.ListLogEvents(request).events
        with pytest.raises(RpcError, match="not found in the log"):
            api.GetLogEvent(controller_pb2.GetLogEventRequest(name=event.name))
        watch = api.WatchLogEvents(controller_pb2.WatchLogEventsRequest(resource=request.resource, start_time={}))
        assert next(watch).bookmark
        watch.cancel()
