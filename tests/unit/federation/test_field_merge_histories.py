"""Histories that a merge by field must get right. The first three fail if the merged value is written back."""

from itertools import permutations
from typing import Any

import pytest

from federation.events.aspects import EXISTENCE, POLICY, ROLE_BINDING, SUPPLY_POLICY
from federation.events.identifiers import Key
from federation.fields.stamps import MAX_REMOVALS, MAX_STAMPS
from federation.writes.lost_changes import write_deletion_conflicts
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import last_valid_position, streams_in_subtree
from souverix.internal.v1 import records_pb2
from tests.support.fakes.memory_controller import MemoryController
from tests.unit.federation.field_model.chain import Chain, list_contested, read
from tests.unit.federation.field_model.kinds import DOMAIN, set_field
from tests.unit.federation.field_model.model import Path

SIP = Key(DOMAIN, "policies/sip", POLICY)
SUPPLY = Key(DOMAIN, f"domains/{DOMAIN}", SUPPLY_POLICY)
BINDING = Key(DOMAIN, "bindings/noc", ROLE_BINDING)

COMPONENT = ("components", "sip")
PORT, TTL = ((*COMPONENT, "configuration", name) for name in ("port", "ttl"))


class Story(Chain):
    """A root, a region and a site, which all have a policy with a port and a TTL."""

    def __init__(self) -> None:
        super().__init__(3)
        self.root, self.region, self.site = self.controllers
        self.set_exists(self.site, exists=True)
        self.edit(self.site, SIP, {PORT: 0, TTL: 30})
        self.sync()

    def wait(self) -> None:
        """Advances all clocks by a second."""
        for controller in self.controllers:
            controller.now_ms += 1000

    def edit(self, writer: MemoryController, key: Key, changes: dict[Path, Any]) -> int:
        """Changes some fields, later than all earlier writes. Returns the size of the event in bytes."""
        self.wait()
        fields = read(writer.state, key)
        for path, value in changes.items():
            fields = set_field(fields, path, value)
        return len(self.write(writer, key, fields).raw)

    def set_exists(self, writer: MemoryController, *, exists: bool) -> None:
        """Creates or deletes the policy."""
        self.wait()
        body = records_pb2.Existence(exists=exists)
        writer.submit(lambda proposal: proposal.write(*SIP[:2], EXISTENCE, body, principal="user:a"))

    def assert_everywhere(self, key: Key, values: dict[Path, Any], contested: set[Path]) -> None:
        """Reconnects the controllers, and asserts that all of them have these values and this conflict."""
        self.sync()
        for state in (*(controller.state for controller in self.controllers), self.root.replayed()):
            assert {path: read(state, key).get(path) for path in values} == values
            assert list_contested(state, key) == contested


@pytest.fixture
def story() -> Story:
    return Story()


def test_merge_does_not_revive_a_policy_that_a_third_controller_has_deleted(story: Story) -> None:
    story.edit(story.site, SIP, {PORT: 1})
    story.edit(story.region, SIP, {TTL: 60})
    story.set_exists(story.root, exists=False)
    story.wait()
    story.deliver(story.site, story.region)
    assert read(story.site.state, SIP).items() >= {PORT: 1, TTL: 60}.items()

    story.sync()
    story.site.submit(write_deletion_conflicts)
    story.sync()

    existence = Key(*SIP[:2], EXISTENCE)
    for controller in story.controllers:
        assert not existence.require(controller.state).exists
        assert existence in controller.state.conflicts.open_keys


def test_void_removes_a_stolen_controllers_signer_from_the_merged_value(story: Story) -> None:
    root, site = story.root, story.site
    signer, enforcement = ("signers", "thief"), ("enforcement",)
    story.edit(root, SUPPLY, {enforcement: "ENFORCEMENT_MODE_WARN"})
    story.sync()
    streams = streams_in_subtree(root.state, site.name, DOMAIN)
    before_theft = {stream: last_valid_position(root.state.streams[stream]) for stream in streams}
    story.edit(site, SUPPLY, {signer: {"name": "thief"}})
    story.edit(root, SUPPLY, {enforcement: "ENFORCEMENT_MODE_ENFORCE"})
    story.assert_everywhere(SUPPLY, {signer: {"name": "thief"}, enforcement: "ENFORCEMENT_MODE_ENFORCE"}, set())

    root.revoke_controller(site.name, before_theft)

    story.assert_everywhere(SUPPLY, {signer: None, enforcement: "ENFORCEMENT_MODE_ENFORCE"}, set())


@pytest.mark.parametrize("order", list(permutations(range(3))))
@pytest.mark.parametrize("edits_after_merge", [False, True])
def test_merge_lends_an_old_change_no_new_timestamp(
    story: Story, order: tuple[int, ...], edits_after_merge: bool
) -> None:
    first, merger, third = (story.controllers[index] for index in order)
    story.edit(first, SIP, {PORT: 1})
    story.edit(merger, SIP, {TTL: 60})
    story.edit(third, SIP, {PORT: 2})
    story.wait()
    story.deliver(merger, first)
    assert read(merger.state, SIP)[PORT] == 1
    if edits_after_merge:
        story.edit(merger, SIP, {("priority",): 1})

    story.assert_everywhere(SIP, {PORT: 2, TTL: 60}, {PORT})


def test_later_edit_keeps_the_whole_of_a_concurrently_removed_component(story: Story) -> None:
    story.edit(story.root, SIP, {COMPONENT: None})
    story.edit(story.site, SIP, {PORT: 1})
    story.assert_everywhere(SIP, {PORT: 1, TTL: 30}, {COMPONENT})


def test_later_removal_of_a_component_overrules_a_concurrent_edit(story: Story) -> None:
    story.edit(story.site, SIP, {PORT: 1})
    story.edit(story.root, SIP, {COMPONENT: None})
    story.assert_everywhere(SIP, {COMPONENT: None}, {COMPONENT})


@pytest.mark.parametrize("was_member", [False, True])
def test_new_member_gets_nothing_while_the_role_is_contested(story: Story, was_member: bool) -> None:
    role, bob = ("role",), ("members", "user:bob")
    story.edit(story.root, BINDING, {role: "ROLE_VIEWER", ("members", "user:alice"): "user:alice"})
    if was_member:
        story.edit(story.root, BINDING, {bob: "user:bob"})
        story.edit(story.root, BINDING, {bob: None})
    story.sync()
    story.edit(story.root, BINDING, {role: "ROLE_DOMAIN_ADMIN"})
    story.edit(story.site, BINDING, {bob: "user:bob"})

    story.assert_everywhere(BINDING, {role: "ROLE_VIEWER", bob: None}, {role, bob})
    story.edit(story.region, BINDING, {("reason",): "on call"})
    story.assert_everywhere(BINDING, {role: "ROLE_VIEWER", bob: None}, {role, bob})


def test_request_that_is_executed_twice_grants_only_the_common_role(story: Story) -> None:
    def add_member(proposal: Proposal) -> None:
        body = BINDING.require(proposal)
        body.members.append("user:bob")
        proposal.write(*BINDING, body, principal="user:a", request_id="r1", request_digest=bytes(8))

    for writer, role in ((story.site, "ROLE_OPERATOR"), (story.root, "ROLE_DOMAIN_ADMIN")):
        story.edit(writer, BINDING, {("role",): role})
        writer.submit(add_member)

    story.assert_everywhere(BINDING, {("role",): "ROLE_OPERATOR"}, {("role",)})


def test_stamps_do_not_grow_with_repeated_conflicts(story: Story) -> None:
    sizes = []
    for number in range(12):
        story.edit(story.root, SIP, {PORT: 2 * number + 1})
        story.edit(story.region, SIP, {PORT: 2 * number + 2})
        story.sync()
        sizes.append(story.edit(story.site, SIP, {TTL: 100 + number}))

    assert list_contested(story.site.state, SIP) == {PORT}
    assert sizes[-1] == sizes[2]


def test_stamps_do_not_grow_with_removed_keys(story: Story) -> None:
    sizes = [
        story.edit(story.site, SIP, {("labels", f"{number:03}"): "new", ("labels", f"{number - 1:03}"): None})
        for number in range(2 * MAX_REMOVALS)
    ]

    # Larger sequence numbers can take one more byte per stamp.
    assert 0 <= sizes[-1] - sizes[MAX_REMOVALS + 2] <= MAX_REMOVALS
    assert sizes[MAX_REMOVALS] - sizes[1] > 10 * MAX_REMOVALS


def test_number_of_stamps_is_limited_and_old_fields_still_merge(story: Story) -> None:
    for number in range(MAX_STAMPS + 10):
        story.edit(story.site, SIP, {(*COMPONENT, "configuration", f"key{number}"): number})
    [write] = story.site.state.siblings(SIP)
    # The write's own stamp, and the one that stands for all older writes.
    assert len(write.event().stamps.stamps) <= MAX_STAMPS + 2

    story.sync()
    story.edit(story.root, SIP, {PORT: 1})
    story.edit(story.site, SIP, {TTL: 60})
    story.assert_everywhere(SIP, {PORT: 1, TTL: 60}, set())
