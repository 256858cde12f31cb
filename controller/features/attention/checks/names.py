"""Detects duplicate node, domain and controller IDs (see `federation.state.name_collisions`)."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.state_check import CheckContext, Tracker
from controller.fleet.attention.rules import Severity
from controller.fleet.state_view import StateView, committed_state, exists, find_node_placement, is_retired
from federation.events import aspects
from federation.state.applied import AppliedCommit, listens_to
from federation.state.name_collisions import COLLECTION, collision_key, find_domains_with_collision, is_declined
from souverix.internal.v1 import records_pb2
from souverix.v1 import attention_pb2

NAME_COLLISION = AttentionKind(
    attention_pb2.ATTENTION_KIND_NAME_COLLISION,
    weight=15,
    title="{id} has an ID collision",
    group_title="{count} IDs in {domain} are already in use elsewhere",
    group_next_step="get attention --kind name-collision --domain {domain}",
)


class NameCollisionTracker(Tracker):
    """Tracks ID collisions. A source is "{domain}/{subject}": the recording domain and the losing subject."""

    @listens_to(aspects.NAME_COLLISION, aspects.EXISTENCE, aspects.PLACEMENT, aspects.KEY_GRANT, aspects.GENESIS)
    def affected_sources(self, applied: AppliedCommit) -> Iterator[str]:
        """Yields "{domain}/{subject}" for each ID collision that a commit may have changed."""
        for key in applied.select_keys(aspects.NAME_COLLISION, aspects.EXISTENCE, aspects.PLACEMENT):
            subject = key.subject.removeprefix(f"{COLLECTION}/")
            for domain in find_domains_with_collision(committed_state(self.state_view), subject):
                yield f"{domain}/{subject}"
        if applied.select_keys(aspects.KEY_GRANT, aspects.GENESIS):
            # A replacement can make collision records expire.
            yield from self._iter_collisions()

    def all_sources(self, context: CheckContext) -> Iterator[str]:
        """Yields "{domain}/{subject}" for every recorded ID collision."""
        return self._iter_collisions()

    def _iter_collisions(self) -> Iterator[str]:
        state = committed_state(self.state_view)
        for domain, subject in state.iter_subjects_in_all_domains(COLLECTION):
            if domain in state.authority.records:
                yield f"{domain}/{subject.partition('/')[2]}"

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Checks the ID collision identified by `source`."""
        domain, _, subject = source.partition("/")
        return check_collision(self.state_view, context.own_domain, domain, subject)


def check_collision(state_view: StateView, own_domain: str, domain: str, subject: str) -> CheckResult:
    """Checks whether `domain` has recorded an ID collision for `subject` ("domains/{id}" or "nodes/{id}")."""
    collision: records_pb2.NameCollision | None = collision_key(domain, subject).read(state_view)
    if collision is None or is_retired(state_view, domain):
        return CheckResult()
    if subject.startswith("nodes/"):
        condition = _build_node_collision_condition(state_view, domain, subject, collision)
    else:
        condition = _build_domain_collision_condition(state_view, own_domain, domain, subject, collision)
    return CheckResult((condition,) if condition is not None else ())


def _build_node_collision_condition(
    state_view: StateView, domain: str, subject: str, collision: records_pb2.NameCollision
) -> Condition | None:
    """Builds the condition for a duplicate node ID. It follows the node across moves until the node is deleted."""
    placement = find_node_placement(state_view, subject, lived_in=domain)
    if placement is None or not exists(state_view, placement.domain, subject):
        return None
    node = subject.partition("/")[2]
    table = committed_state(state_view).authority
    controller = next(iter(table.controllers_on_path(placement.domain)), "its controller")
    return Condition(
        NAME_COLLISION,
        placement.domain,
        subject,
        Severity.HIGH,
        collision.time.ToMilliseconds(),
        f"node ID {node} is already used by another node, so this node is not visible to controllers "
        f"upstream of both nodes; enroll this machine under a new ID, then delete {node} on "
        f"{controller}",
        f"souverixctl describe domain {placement.domain}",
        nodes=1,
    )


def _build_domain_collision_condition(
    state_view: StateView, own_domain: str, link_domain: str, subject: str, collision: records_pb2.NameCollision
) -> Condition | None:
    """Builds the condition for a duplicate domain or controller ID, or returns None if it no longer applies."""
    state, domain = committed_state(state_view), subject.partition("/")[2]
    table = state.authority
    if collision.declined_parent or not is_declined(state, link_domain, domain):
        return None
    is_downstream = table.is_within(own_domain, link_domain)
    exists_in_subtree = table.is_within(domain, link_domain) and exists(state_view, domain, subject)
    controller = next(iter(table.controllers_on_path(link_domain)), link_domain)
    remedy = "create a domain with a new ID, move the nodes there, and delete this domain"
    if exists_in_subtree and not is_downstream and not collision.controller:
        message = (
            f"domain ID {domain} is used twice within {link_domain}, so this domain is not replicated to "
            f"{controller}; {remedy}"
        )
    elif collision.given_up or (is_downstream and not exists_in_subtree):
        return None
    else:
        duplicate_id = f"{collision.controller} of this domain's controller" if collision.controller else domain
        if collision.controller:
            remedy = f"set up a controller with a new ID, {remedy}"
        message = (
            f"the ID {duplicate_id} is already in use elsewhere, so this domain keeps working within {link_domain} "
            f"but is not replicated upstream. To fix this on {controller}, {remedy}"
        )
    return Condition(
        NAME_COLLISION,
        domain if exists_in_subtree else link_domain,
        subject,
        Severity.HIGH,
        collision.time.ToMilliseconds(),
        message,
        f"souverixctl get nodes --domain {domain}"
        if exists_in_subtree
        else f"souverixctl describe domain {link_domain}",
    )
