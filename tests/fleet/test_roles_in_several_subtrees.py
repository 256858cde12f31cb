"""Tests the lists and watches of a user whose roles are in subtrees that have no readable common ancestor."""

from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor import MethodDescriptor

from controller.auth.methods import METHODS
from controller.auth.scope import ScopeRule
from souverix.v1 import audit_pb2, command_pb2, domain_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.fleet.fleet import Fleet
from tools.lab.stubs import Stub

LISTS = [
    descriptor_pool.Default().FindMethodByName(name[1:].replace("/", "."))
    for name, rule in METHODS.items()
    if rule.scope is ScopeRule.LISTED
]

#: The fields without which a request is invalid.
REQUIRED_FIELDS: dict[str, dict[str, Any]] = {
    "CountNodes": {"group_by": "domain"},
    "FindAffectedNodes": {"purl": "pkg:deb/debian/openssl", "include_unknown": True},
    "FindVulnerableNodes": {"vulnerability": "CVE-2026-0001"},
    "WatchAuditEntries": {"from_oldest": True},
}


@pytest.fixture
def bob(fleet: Fleet) -> str:
    """A user who administers oslo and lyon, but has no role in their sibling, which is called hidden."""
    for domain in ("oslo", "lyon", "hidden"):
        fleet.root.ctl(f"create domain {domain} --parent global")
        fleet.root.ctl(f"create domain {domain}-east --parent {domain}")
        fleet.root.ctl(f"create node {domain}-1 --domain {domain}")
        fleet.root.ctl(f"create node {domain}-2 --domain {domain}-east")
        fleet.root.ctl(f"create policy {domain}/sip --version sip=1.0 --soak-time 10s --yes")
        fleet.root.ctl(f"command restart {domain}-1 --yes")
        fleet.root.ctl(f"create job {domain}/bounce --action restart --yes")
    user = fleet.add_user("bob", "domain-admin", "oslo")
    grant(fleet, "lyon", "domain-admin")
    for domain in ("oslo", "lyon"):
        grant(fleet, domain, "auditor")
    fleet.advance(seconds=30)
    return user


def grant(fleet: Fleet, domain: str, role: str) -> None:
    fleet.root.ctl(f"create role-binding {domain}/bob-{role} --role {role} --member user:bob")


def call(fleet: Fleet, user: str, request: Any) -> Any:
    return getattr(Stub(fleet.root.channel(user)), request.DESCRIPTOR.name.removesuffix("Request"))(request)


def until_bookmark(responses: Iterator[Any]) -> Iterator[Any]:
    for response in responses:
        yield response
        if getattr(response, "bookmark", False):
            return


def read(fleet: Fleet, user: str, method: MethodDescriptor) -> str:
    """Returns the text of a list's response, or of the responses with which a stream starts."""
    request = message_factory.GetMessageClass(method.input_type)(**REQUIRED_FIELDS.get(method.name, {}))
    reply = call(fleet, user, request)
    if method.name.startswith("Watch"):
        reply = until_bookmark(reply)
    return str([*reply] if method.server_streaming else reply)


def test_every_list_and_watch_covers_all_subtrees_and_nothing_else(fleet: Fleet, bob: str) -> None:
    populated = set()
    for method in LISTS:
        unrestricted, restricted = read(fleet, "", method), read(fleet, bob, method)
        assert "hidden" not in restricted, method.name
        for domain in ("oslo", "lyon"):
            assert (domain in restricted) == (domain in unrestricted), method.name
        if "hidden" in unrestricted:
            populated.add(method.name)
    assert populated >= {"ListNodes", "ListJobs", "ListEvents", "ListStreams", "WatchDomains", "WatchAuditEntries"}


def test_pages_and_counts_span_the_subtrees(fleet: Fleet, bob: str) -> None:
    request, ids = node_pb2.ListNodesRequest(page_size=1), []
    while not ids or request.page_token:
        reply = call(fleet, bob, request)
        assert reply.total_size == 4
        ids += (node.id for node in reply.nodes)
        request.page_token = reply.next_page_token
    assert ids == ["lyon-1", "lyon-2", "oslo-1", "oslo-2"]
    assert call(fleet, bob, node_pb2.CountNodesRequest(group_by="domain")).total.node_count == 4
    assert len(call(fleet, bob, command_pb2.ListCommandsRequest()).commands) == 2
    domains = call(fleet, bob, domain_pb2.ListDomainsRequest()).domains
    assert [domain.id for domain in domains] == ["lyon", "lyon-east", "oslo", "oslo-east"]
    rows = fleet.root.ctl("get nodes", user=bob).out.splitlines()[1:]
    assert [row.split()[0] for row in rows] == ids


def test_each_subtree_shows_what_it_inherits(fleet: Fleet, bob: str) -> None:
    fleet.root.ctl("create policy global/base --version dns=1.0 --soak-time 10s --yes")
    fleet.advance(seconds=30)

    assert call(fleet, bob, policy_pb2.ListPoliciesRequest()).inherited_from == ["global"]
    listed = call(fleet, bob, rollout_pb2.ListRolloutsRequest(include_shares=True)).rollouts
    assert [rollout.share_domain for rollout in listed if rollout.domain == "global"] == ["lyon", "oslo"]
    watched = until_bookmark(call(fleet, bob, rollout_pb2.WatchRolloutsRequest(include_shares=True)))
    assert [event.changed.name for event in watched if not event.bookmark] == [rollout.name for rollout in listed]


def test_a_subtree_with_too_low_a_role_is_omitted(fleet: Fleet, bob: str) -> None:
    grant(fleet, "hidden", "viewer")

    entries = call(fleet, bob, audit_pb2.ListAuditEntriesRequest()).entries

    assert {entry.domain for entry in entries} == {"lyon", "lyon-east", "oslo", "oslo-east"}


def test_a_resumed_watch_sends_the_changes_in_all_subtrees(fleet: Fleet, bob: str) -> None:
    *_, bookmark = until_bookmark(call(fleet, bob, node_pb2.WatchNodesRequest()))
    for domain in ("oslo", "lyon", "hidden"):
        fleet.root.ctl(f"create node {domain}-3 --domain {domain}")

    events = list(until_bookmark(call(fleet, bob, node_pb2.WatchNodesRequest(resume_token=bookmark.resume_token))))

    assert {"lyon-3", "oslo-3"} <= {event.changed.id for event in events}
    assert "hidden" not in str(events)


@pytest.mark.parametrize(
    "changes",
    [
        ["create role-binding hidden/bob --role viewer --member user:bob"],
        ["create role-binding global/bob --role viewer --member user:bob"],
        [f"delete role-binding lyon/bob-{role}" for role in ("domain-admin", "auditor")],
    ],
    ids=["gained", "everywhere", "lost"],
)
def test_a_watch_must_restart_when_the_subtrees_change(fleet: Fleet, bob: str, changes: list[str]) -> None:
    running = call(fleet, bob, policy_pb2.WatchPoliciesRequest())
    *_, bookmark = until_bookmark(running)
    for change in changes:
        fleet.root.ctl(change)

    resumed = call(fleet, bob, policy_pb2.WatchPoliciesRequest(resume_token=bookmark.resume_token))
    for watch in (running, resumed):
        with pytest.raises(grpc.RpcError) as raised:
            next(watch)
        assert raised.value.code() is grpc.StatusCode.OUT_OF_RANGE
