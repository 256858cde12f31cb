"""Ids that were given twice (see `federation.state.names`). Each message names the remedy."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.fact_check import CheckContext, Tracker
from controller.fleet.attention.rules import Severity
from controller.fleet.facts import (
    Facts,
    committed_state,
    exists,
    find_node_home,
    get_authority_table,
    is_retired,
)
from federation.events import aspects
from federation.state.applied import AppliedCommit
from federation.state.names import COLLECTION, collision_key, domains_with_collision, is_declined
from souverix.internal.v1 import facts_pb2
from souverix.v1 import attention_pb2

NAME_COLLISION = AttentionKind(
    attention_pb2.ATTENTION_KIND_NAME_COLLISION,
    weight=15,
    title="The id of {id} clashes with another",
    group="{count} ids in {domain} have an owner elsewhere",
    group_step="get attention --kind name-collision --domain {domain}",
)


class NameCollisions(Tracker):
    """Its sources are "{domain}/{subject}": the domain that records the clash, and the subject that lost its id."""

    def touched(self, applied: AppliedCommit) -> Iterator[str]:
        """See `Tracker.touched`."""
        for key in applied.of(aspects.NAME_COLLISION, aspects.EXISTENCE, aspects.PLACEMENT):
            subject = key.subject.removeprefix(f"{COLLECTION}/")
            for domain in domains_with_collision(committed_state(self.facts), subject):
                yield f"{domain}/{subject}"

    def everything(self) -> Iterator[str]:
        """See `Tracker.everything`."""
        for domain in list(get_authority_table(self.facts).records):
            for subject in committed_state(self.facts).subjects_of(domain, COLLECTION):
                yield f"{domain}/{subject.partition('/')[2]}"

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """See `Tracker.evaluate`."""
        domain, _, subject = source.partition("/")
        return check_clash(self.facts, context.own_domain, domain, subject)


def check_clash(facts: Facts, own_domain: str, domain: str, subject: str) -> CheckResult:
    """Checks the fact in `domain` that "domains/{id}" or "nodes/{id}" has lost its id."""
    clash: facts_pb2.NameCollision | None = collision_key(domain, subject).read(facts)
    if clash is None or is_retired(facts, domain):
        return CheckResult()
    if subject.startswith("nodes/"):
        condition = _of_node(facts, domain, subject, clash)
    else:
        condition = _of_domain(facts, own_domain, domain, subject, clash)
    return CheckResult((condition,) if condition is not None else ())


def _of_node(
    facts: Facts, domain: str, subject: str, clash: facts_pb2.NameCollision
) -> Condition | None:
    """The item follows the node when it moves, and ends when it is deleted."""
    home = find_node_home(facts, subject, lived_in=domain)
    if home is None or not exists(facts, home.domain, subject):
        return None
    node = subject.partition("/")[2]
    table = committed_state(facts).authority
    controller = next(iter(table.controllers_above(home.domain)), "its controller")
    return Condition(
        NAME_COLLISION,
        home.domain,
        subject,
        Severity.HIGH,
        clash.time.ToMilliseconds(),
        f"the id {node} belongs to a node elsewhere, so controllers above both show that one: enroll this machine "
        f"under a new id, then delete {node} at {controller}",
        f"souverixctl describe domain {home.domain}",
        nodes=1,
    )


def _of_domain(
    facts: Facts, own_domain: str, link: str, subject: str, clash: facts_pb2.NameCollision
) -> Condition | None:
    state, domain = committed_state(facts), subject.partition("/")[2]
    table = state.authority
    if clash.declined_parent or not is_declined(state, link, domain):
        return None
    is_below_link = table.is_within(own_domain, link)
    is_inside = table.is_within(domain, link) and exists(facts, domain, subject)
    controller = next(iter(table.controllers_above(link)), link)
    remedy = "create a domain with a new id, move the nodes there, and delete this one"
    if is_inside and not is_below_link and not clash.controller:
        message = (
            f"the id {domain} was given twice within {link}, so this domain does not reach {controller}: "
            f"{remedy}"
        )
    elif clash.given_up or (is_below_link and not is_inside):
        return None
    else:
        taken = f"{clash.controller} of its controller" if clash.controller else domain
        if clash.controller:
            remedy = f"set up a controller with a new id; {remedy}"
        message = (
            f"the id {taken} has an owner elsewhere, so nothing of this domain travels above {link}, where it works "
            f"on. At {controller}: {remedy}"
        )
    return Condition(
        NAME_COLLISION,
        domain if is_inside else link,
        subject,
        Severity.HIGH,
        clash.time.ToMilliseconds(),
        message,
        f"souverixctl get nodes --domain {domain}"
        if is_inside
        else f"souverixctl describe domain {link}",
    )
