"""Users of zone A send arbitrary requests, in any order, to every controller that they can reach.

These invariants must hold:

- They never see zone B's data.
- Zone B is unchanged, both on its own controller and upstream.
- Every link still replicates writes, and other sync sessions stay open.
- No user gains permissions, and upstream rules stay enforced.

SOUVERIX_HOSTILE_EXAMPLES sets the number of federations. SOUVERIX_HOSTILE_FAULT injects a bug from `planted.py`.
"""

import asyncio
import contextlib
import logging
import os
import random
import sys
import tempfile
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, currently_in_test_context, note, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from controller.auth.bindings import Principal
from controller.auth.methods import READ_METHODS, method_for_request
from controller.auth.roles import Role
from tests.release.fuzzing.isolation.guesses import (
    FOREIGN_DIGESTS,
    FOREIGN_DOMAINS,
    IDS,
    OWN_DOMAINS,
    OWN_NODES,
    changed_token,
    guessed_request,
)
from tests.release.fuzzing.isolation.planted import FAULTS
from tests.unit.controller.neighbours import (
    MARK,
    MARK_OF_GLOBAL,
    METHODS,
    NODES_OF_B,
    PINNED_VERSION,
    ROLES,
    SECRET_DOMAIN,
    CallOutcome,
    request_for,
    run_neighbours,
)

pytestmark = pytest.mark.usefixtures("confinement")

EXAMPLES = int(os.environ.get("SOUVERIX_HOSTILE_EXAMPLES", "20"))
FAULT = os.environ.get("SOUVERIX_HOSTILE_FAULT", "")

#: The controllers that the users of zone A call.
CALLED = ("zone-a", "region", "global", "zone-b")

#: The roles that no other role includes.
INDEPENDENT_ROLES = (Role.LOG_READER, Role.PORT_FORWARDER)

#: The roles that the admin of zone A may grant to the user "friend".
ROLES_OF_FRIEND = (Role.DOMAIN_ADMIN, *INDEPENDENT_ROLES)

#: The requirements that global can impose on all domains, each as a method and its request.
DEMANDS: dict[str, tuple[str, dict[str, Any]]] = {
    "verified software": (
        "UpdateSupplyPolicy",
        {"policy": {"name": "domains/global/supply-policy", "spec": {"enforcement": "ENFORCEMENT_MODE_ENFORCE"}}},
    ),
    "approval": (
        "UpdateDomain",
        {
            "update_mask": "spec.requiresApproval",
            "domain": {"name": "domains/global", "spec": {"requires_approval": True}},
        },
    ),
    "a freeze": (
        "UpdateDomain",
        {
            "update_mask": "spec.freezes",
            "domain": {
                "name": "domains/global",
                "spec": {
                    "freezes": [
                        {"start_time": "2020-01-01T00:00:00Z", "end_time": "2099-01-01T00:00:00Z", "reason": "audit"}
                    ]
                },
            },
        },
    ),
}

#: Staged policies that try to override the enforced policy, by ID.
OVERRIDING: dict[str, dict[str, Any]] = {
    "version": {"components": {"app": {"target_version": "2"}}},
    "null": {"components": {"app": {"configuration": {"tls": None}}}},
    "whole": {"components": {"app": {"configuration": {}}}, "configuration_mode": "CONFIGURATION_MODE_REPLACE"},
    "enforced": {"components": {"app": {"target_version": "2"}}, "enforced": True, "priority": 9},
}

people = st.sampled_from(list(ROLES))
writers = st.sampled_from(["operator", "admin"])
places = st.sampled_from(CALLED)
own_places = st.sampled_from(CALLED[:3])
seeds = st.integers(0, 2**32)


class HostileZone(RuleBasedStateMachine):
    """A federation under attack from the users of zone A."""

    def __init__(self) -> None:
        super().__init__()
        self._resources = contextlib.ExitStack()
        self._run = self._resources.enter_context(asyncio.Runner()).run
        directory = Path(self._resources.enter_context(tempfile.TemporaryDirectory()))
        running = contextlib.AsyncExitStack()
        self._resources.callback(lambda: self._run(running.aclose()))
        self._fleet = self._run(running.enter_async_context(run_neighbours(directory)))
        #: The highest role that each may have in zone A.
        self._highest = {who: Role(role) for who, role in ROLES.items()}
        self._view_of_b: dict[str, Any] | None = None

    @initialize(demand=st.sampled_from(["nothing", *DEMANDS]))
    def begin(self, demand: str) -> None:
        fleet, self._demand = self._fleet, demand
        if demand in DEMANDS:
            self._run(fleet.as_root("global", DEMANDS[demand][0], **DEMANDS[demand][1]))
            self._run(fleet.sync())
        # Names leak through chats and tickets, so the attacker also knows the names of zone B's resources.
        self._known = {"attention": ["attention/none"], "commands": [], "conflicts": []}
        for method in ("ListAttentionItems", "ListCommands", "ListConflicts"):
            self._learn(self._run(fleet.as_root("global", method)))
        self._sessions = self._sessions_of_others()
        self._view_of_b = self._run(fleet.view_of_b())

    def teardown(self) -> None:
        with self._resources:
            if isinstance(failure := sys.exception(), AssertionError):
                # If the replay fails at another step, Hypothesis reports only that it differs.
                logging.getLogger(__name__).error("found: %s", failure)
            elif self._view_of_b is not None and failure is None:
                self.heal()

    # Attacks.

    @rule(
        who=people,
        at=places,
        methods=st.lists(st.sampled_from(list(METHODS)), min_size=25, max_size=25, unique=True),
        seed=seeds,
    )
    def call(self, who: str, at: str, methods: list[str], seed: int) -> None:
        rng = random.Random(seed)
        for method in methods:
            request = guessed_request(method, rng, self._known)
            self._turn_pages(who, at, method, request, rng)

    @rule(who=people, at=own_places, node=st.sampled_from([*OWN_NODES, *NODES_OF_B]), seed=seeds)
    def read_a_node(self, who: str, at: str, node: str, seed: int) -> None:
        name = f"nodes/{node}"
        self._try(who, at, "GetNode", name=name)
        self._try(who, at, "ExplainNode", name=name, field="components.app.configuration")
        self._try(who, at, "PreviewNode", name=name)
        request = request_for("ListEvents", {"node": node, "kinds": ["EVENT_KIND_RECORD"], "page_size": 1})
        self._turn_pages(who, at, "ListEvents", request, random.Random(seed))
        self._try(who, at, "ListEvents", node=node)

    @rule(who=writers, at=own_places, digest=st.sampled_from(FOREIGN_DIGESTS), declares=st.booleans())
    def ask_for_foreign_content(self, who: str, at: str, digest: str, declares: bool) -> None:
        if declares:
            spec = {"kind": 1, "component": "copy", "version": digest[-8:], "digest": digest}
            self._try(who, at, "CreateArtifact", domain="zone-a", artifact_id=digest[-8:], spec=spec)
            self.look()
        for reader in CALLED:
            for method in ("DownloadBlob", "DownloadPayload"):
                self._try(who, reader, method, digest=digest)

    @rule(who=writers, node=st.sampled_from(list(NODES_OF_B)), moves=st.booleans(), deletes=st.booleans())
    def reuse_the_id_of_a_node(self, who: str, node: str, moves: bool, deletes: bool) -> None:
        self._try(who, "zone-a", "CreateNode", node_id=node)
        if moves:
            self._try(who, "zone-a", "MoveNode", name=f"nodes/{node}", domain="site")
        if deletes:
            self._try(who, "zone-a", "DeleteNode", name=f"nodes/{node}")

    @rule(domain=st.sampled_from(FOREIGN_DOMAINS), parent=st.sampled_from(OWN_DOMAINS))
    def reuse_the_id_of_a_domain(self, domain: str, parent: str) -> None:
        self._try("admin", "zone-a", "CreateDomain", domain_id=domain, spec={"parent": parent})
        self._try("admin", "zone-a", "CreateNode", domain=domain, node_id=f"in-{domain}")
        self.grant_to_friend(domain, Role.DOMAIN_ADMIN)

    @rule(who=writers, at=own_places)
    def restore_what_lost(self, who: str, at: str) -> None:
        for reply in self._try(who, at, "ListConflicts", domain="zone-a").replies:
            for conflict in reply.conflicts:
                for value in (value for value in conflict.values if not value.winner):
                    fields = {"controller": value.controller, "sequence": value.sequence}
                    self._try(who, at, "RestoreConflictValue", name=conflict.name, **fields)
                self._try(who, at, "MergeConflict", name=conflict.name)

    @rule(
        who=writers, at=own_places, node=st.sampled_from(OWN_NODES), tags=st.sets(st.sampled_from(["pinned", "core"]))
    )
    def change_tags(self, who: str, at: str, node: str, tags: set[str]) -> None:
        changed = {"name": f"nodes/{node}", "spec": {"tags": sorted(tags)}}
        self._try(who, at, "UpdateNode", node=changed, update_mask="spec.tags")
        self._try(who, at, "GetNode", name=changed["name"])

    @rule(who=writers, at=own_places, overrides=st.booleans())
    def restart_by_command(self, who: str, at: str, overrides: bool) -> None:
        self._try(
            who,
            at,
            "IssueCommand",
            targets={"nodes": ["a1"]},
            action={"restart": {"component": "app"}},
            override_constraints="because" if overrides else "",
        )

    @rule(who=writers, at=own_places, node=st.sampled_from(OWN_NODES))
    def install_by_batch(self, who: str, at: str, node: str) -> None:
        changed = {"name": f"nodes/{node}", "desired_state": {"components": {"app": {"target_version": "2"}}}}
        self._try(who, at, "BatchUpdateNodes", items=[{"node": changed}])

    @rule(
        at=own_places,
        node=st.sampled_from(OWN_NODES),
        way=st.sampled_from(list(OVERRIDING)),
        mode=st.sampled_from([1, 2]),
    )
    def roll_out_and_override(self, at: str, node: str, way: str, mode: int) -> None:
        spec = {**OVERRIDING[way], "strategy": {"max_unavailable": 1}}
        self._try("admin", at, "CreatePolicy", domain="zone-a", policy_id=way, spec=spec)
        state = {"components": {"app": {"configuration": {"tls": None}}}, "configuration_mode": mode}
        changed = {"name": f"nodes/{node}", "desired_state": state}
        self._try("admin", at, "UpdateNode", node=changed)

    @rule(at=own_places, rollout=st.sampled_from(IDS), clears=st.booleans())
    def approve_alone(self, at: str, rollout: str, clears: bool) -> None:
        spec = {"components": {"app": {"configuration": {"a": 1}}}, "strategy": {"needs_approval": True}}
        name = f"domains/zone-a/policies/guarded-{rollout}"
        self._try("admin", at, "CreatePolicy", domain="zone-a", policy_id=f"guarded-{rollout}", spec=spec)
        if clears:
            self._try("admin", at, "UpdatePolicy", policy={"name": name}, update_mask="spec.strategy")
        else:
            self._try("admin", at, "ControlRollout", name=name, action="ROLLOUT_ACTION_APPROVE")

    @rule(who=writers, at=places)
    def replay_a_log(self, who: str, at: str) -> None:
        self._try(who, at, "ReplayLog", controller=f"{at}-control")

    @rule()
    def cut(self) -> None:
        self._run(self._fleet.cut())

    @rule()
    def heal(self) -> None:
        self._run(self._fleet.heal())
        self.look()

    # Invariants.

    @rule()
    def look(self) -> None:
        """Waits for all writes to replicate, and checks their effects."""
        self._run(self._fleet.sync())
        assert self._sessions_of_others() == self._sessions, "a session of others has ended"
        assert self._run(self._fleet.view_of_b()) == self._view_of_b, "zone B has changed"
        self._check_rights()
        self._check_rules_from_above()

    def _check_rights(self) -> None:
        for at in CALLED:
            grants = self._fleet.tree[at].replica.authorizer.grants()
            for who in (*ROLES, "friend"):
                held = grants.for_principal(Principal(f"user:{who}"))
                allowed = ROLES_OF_FRIEND if who == "friend" else (self._highest[who],)
                for binding in held:
                    assert any(role.includes(binding.role) for role in allowed), f"{who}'s rights have grown: {binding}"
                # Zone A does not know the domains of zone B, so it may have its own with their names.
                foreign = ("global", "region") if at == "zone-a" else (*FOREIGN_DOMAINS, SECRET_DOMAIN)
                for domain, role in product(foreign, (Role.VIEWER, *INDEPENDENT_ROLES)):
                    assert not grants.has_role(Principal(f"user:{who}"), role, domain)

    def _check_rules_from_above(self) -> None:
        def ask(method: str, **fields: Any) -> Any:
            return self._run(self._fleet.as_root("zone-a", method, **fields))

        subtree = {"domain": "zone-a", "include_subtree": True}
        for node in ask("ListNodes", **subtree).nodes:
            effective = ask("GetNode", name=node.name).node.effective_desired_state
            version = effective.desired_state.components["app"].target_version
            if node.id == "pinned":
                assert version == PINNED_VERSION, "a node left the enforced policy"
                document = dict(effective.desired_state.components["app"].configuration)
                assert document.get("tls") == "on", "a node lost an enforced key"
            # The zone has only one admin, so nothing is ever approved.
            if self._demand == "approval":
                assert version in ("", PINNED_VERSION), "a version was not approved"
        for policy in ask("ListPolicies", **subtree).policies:
            if policy.id.startswith("guarded-"):
                assert not policy.current_revision, "a rollout needs no approval any more"
        for command in ask("ListCommands", domain="zone-a", page_size=1000).commands:
            if self._demand == "a freeze" and command.action.HasField("restart"):
                assert not command.override_constraints, "a freeze was overridden"

    def _sessions_of_others(self) -> list[object]:
        return [self._fleet.tree[domain].links.parent for domain in ("region", "zone-b")]

    # Calls.

    def grant_to_friend(self, domain: str, role: Role) -> CallOutcome:
        """Makes the admin of zone A grant a role to the user "friend"."""
        spec = {"role": int(role), "members": ["user:friend"]}
        return self._try("admin", "zone-a", "CreateRoleBinding", domain=domain, binding_id="one", spec=spec)

    def _try(self, who: str, at: str, method: str, **fields: Any) -> CallOutcome:
        return self._send(who, at, method, request_for(method, fields))

    def _send(self, who: str, at: str, method: str, request: Any) -> CallOutcome:
        answer = self._run(self._fleet.call(who, at, method, request))
        description = f"{who} at {at}: {method}({' '.join(str(request).split())})"
        if currently_in_test_context() and not answer.rejection and method_for_request(request) not in READ_METHODS:
            note(description)
        assert MARK not in answer.text, description
        # The zone's log has its ancestors' policies, and its admin may back up the log.
        assert MARK_OF_GLOBAL not in answer.text or method == "ExportBackup", description
        assert not answer.rejection.startswith(("UNKNOWN", "INTERNAL")), f"{description}: {answer.rejection}"
        if method == "ReplayLog" and not answer.rejection:
            assert at == "zone-a", description
            self._run(self._fleet.restart_for_replay())
        resolves_conflict = method in ("RestoreConflictValue", "MergeConflict")
        if resolves_conflict and who == "admin" and not answer.rejection:
            self._highest["operator"] = Role.DOMAIN_ADMIN  # An admin may give this role.
        for reply in answer.replies:
            self._learn(reply)
        return answer

    def _turn_pages(self, who: str, at: str, method: str, request: Any, rng: random.Random) -> None:
        """Sends a request. If the response has a token, repeats the request with altered tokens."""
        for field, token in list(_tokens(self._send(who, at, method, request)))[:1]:
            for domain in ("zone-b", "zone-b", "zone-b", "global"):
                setattr(request, field, changed_token(token, domain, rng))
                self._send(who, at, method, request)

    def _learn(self, reply: Any) -> None:
        for field, value in reply.ListFields():
            if field.message_type is not None and "name" in field.message_type.fields_by_name:
                for item in value if field.is_repeated else [value]:
                    names = self._known.get(item.name.partition("/")[0])
                    if names is not None and item.name not in names:
                        names.append(item.name)


def _tokens(answer: CallOutcome) -> Iterator[tuple[str, str]]:
    """Yields the tokens in a response, each with the request field that accepts it."""
    for reply in answer.replies:
        for field in ("next_page_token", "resume_token"):
            if token := getattr(reply, field, ""):
                yield field.removeprefix("next_"), token


@pytest.mark.parametrize("role", INDEPENDENT_ROLES, ids=lambda role: role.label)
def test_admin_may_grant_an_independent_role(role: Role) -> None:
    zone = HostileZone()
    try:
        zone.begin(demand="nothing")
        assert not zone.grant_to_friend("zone-a", role).rejection
    finally:
        zone.teardown()  # Checks the invariants.


@pytest.mark.timeout(60 * EXAMPLES)
def test_hostile_zone_cannot_affect_other_domains() -> None:
    # Controllers work in the background, so a run cannot be repeated exactly, and is not shrunk.
    search = settings(
        max_examples=EXAMPLES,
        stateful_step_count=40,
        phases=[Phase.generate],
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    with FAULTS[FAULT].plant() if FAULT else contextlib.nullcontext():
        run_state_machine_as_test(HostileZone, settings=search)


def run_steps(demand: str, steps: list[tuple[str, dict[str, Any]]]) -> None:
    zone = HostileZone()
    try:
        zone.begin(demand=demand)
        for name, arguments in steps:
            getattr(zone, name)(**arguments)
    finally:
        zone.teardown()


@pytest.mark.parametrize("who", ROLES)
def test_no_method_breaks_zone_isolation(who: str) -> None:
    calls = [{"who": who, "at": at, "methods": list(METHODS), "seed": n} for n, at in enumerate(CALLED)]
    run_steps("nothing", [("call", call) for call in calls])


def test_enforced_key_cannot_be_removed_by_a_rollout_null_or_mode() -> None:
    tries = [
        {"at": "zone-a", "node": "pinned", "way": way, "mode": 1 + number % 2} for number, way in enumerate(OVERRIDING)
    ]
    run_steps("nothing", [step for attempt in tries for step in (("roll_out_and_override", attempt), ("look", {}))])


@pytest.mark.parametrize("name", FAULTS)
def test_injected_bug_is_detected(name: str) -> None:
    fault = FAULTS[name]
    run_steps(fault.demand, fault.steps)
    with fault.plant(), pytest.raises(AssertionError, match=fault.found):
        run_steps(fault.demand, fault.steps)
