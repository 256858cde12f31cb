"""Finds who still needs a release, before its artifact or its payloads are deleted."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from controller.fleet.facts import exists, resource_name
from controller.fleet.rollout.ways_back import undoable_in, ways_back
from controller.fleet.supply.platforms import contents_of, payloads_of
from controller.fleet.supply.release_index import Claim, ReleaseIndex, covers
from controller.fleet.twin.domain import live_subtree, nodes_in
from controller.fleet.twin.effective import (
    Level,
    component_type_of,
    declared_state,
    policies_of,
    versions_in,
)
from federation.events.aspects import (
    ACTUAL_STATE,
    DESIRED_STATE,
    NODE_ATTEMPTS,
    ROLLOUT,
    ROLLOUT_RUN,
)
from federation.events.identifiers import Key
from federation.state.scan import Scan
from federation.state.state import State
from souverix.v1 import rollout_pb2

_ENDED = (rollout_pb2.ROLLOUT_STATE_COMPLETED, rollout_pb2.ROLLOUT_STATE_ABORTED)


def use_of_release(state: State, release: Claim) -> str:
    """Describes one thing in the release's domain or below that declares or runs its version, or whose undo would
    lead to it; empty if there is none.
    """
    domains = live_subtree(state, release.domain)
    uses = (find(state, domains, release) for find in (_declarations, _nodes, _attempts))
    return next(chain.from_iterable(uses), "")


def use_of_payload(state: State, own_domain: str, digest: str) -> str:
    """Describes one thing above, in or below a domain that declares or runs a payload; empty if none does."""
    index, needle = ReleaseIndex(state), digest.encode()
    artifacts = [
        artifact
        for domain in dict.fromkeys((*index.path(own_domain), *live_subtree(state, own_domain)))
        for artifact in index.all_artifacts(domain)
        if needle in artifact.write.raw
        and any(digest in payloads_of(content) for content in contents_of(artifact.write.body()))
    ]
    for artifact in artifacts:
        if artifact.exists:
            return f"{artifact.name} declares it"
    for claim in dict.fromkeys(artifact.claim for artifact in artifacts):
        top = own_domain if claim.domain in index.path(own_domain) else claim.domain
        if use := use_of_release(state, claim._replace(domain=top)):
            return use
    return ""


def _declarations(state: State, domains: list[str], release: Claim) -> Iterator[str]:
    for domain in domains:
        for subject, _, policy in policies_of(state, domain):
            if _names(policy, release):
                yield f"{resource_name(domain, subject)} declares version {release.version}"
        for subject in state.subjects_of(domain, "rollouts"):
            rollout, run = (
                ROLLOUT.read(state, domain, subject),
                ROLLOUT_RUN.read(state, domain, subject),
            )
            if (
                rollout is None
                or not exists(state, domain, subject)
                or (run and run.state in _ENDED)
            ):
                continue
            apply = rollout.action.apply_config
            sent = {"": apply.target_version} | {
                n: p.target_version for n, p in apply.components.items()
            }
            if _names(rollout.target, release) or any(
                covers(release, v, n) for n, v in sent.items()
            ):
                yield f"{resource_name(domain, subject)} declares version {release.version}"


def _nodes(state: State, domains: list[str], release: Claim) -> Iterator[str]:
    facts, needle = Scan(state), release.version.encode()
    for domain in domains:
        for node in nodes_in(facts, domain):
            desired = facts.winner(Key(domain, node.subject, DESIRED_STATE))
            actual = facts.winner(Key(domain, node.subject, ACTUAL_STATE))
            # The version appears literally in the events, so only those that contain it need decoding.
            if not any(each is not None and needle in each.raw for each in (desired, actual)):
                continue
            own = component_type_of(facts, domain, node.subject)
            if actual is not None:
                report = actual.body()
                running = [
                    (report.reported_version, own),
                    *((c.version, c.name) for c in report.components),
                ]
                if any(covers(release, *each) for each in running):
                    yield f"{node.subject} runs version {release.version}"
            if desired is not None and _names(desired.body(), release, own):
                yield f"{node.subject} is to run version {release.version}"


def _attempts(state: State, domains: list[str], release: Claim) -> Iterator[str]:
    facts, needle = Scan(state), release.version.encode()
    for domain in domains:
        undoable = undoable_in(state, domain)
        for subject in (node.subject for node in nodes_in(facts, domain)):
            records = facts.siblings(Key(domain, subject, NODE_ATTEMPTS))
            if not any(needle in record.raw for record in records):
                continue
            own = component_type_of(facts, domain, subject)
            # A layer stays after its rollout is deleted. So it counts only while nothing later overrides it.
            if _names(declared_state(facts, domain, subject), release, own):
                yield f"{subject} is to run version {release.version}"
            for rollout, component, version in ways_back(facts, domain, subject, undoable):
                if covers(release, version, component):
                    yield f"an undo would take {subject} back to version {release.version}, until you delete {rollout}"


def _names(level: Level, release: Claim, own_component: str = "") -> bool:
    return any(
        covers(release, version, field.component or own_component)
        for field, version in versions_in(level).items()
    )
