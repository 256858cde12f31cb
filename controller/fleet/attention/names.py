"""Conditions about ids that were given twice (see `federation.state.names`). Each names the way out."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from controller.fleet.attention.conditions import CheckResult, Condition, Kind, Severity
from controller.fleet.facts import Facts, exists, home_of, state_of
from federation.state.names import clash_key, is_declined
from souverix.internal.v1 import facts_pb2


def check_clash(facts: Facts, own_domain: str, domain: str, subject: str) -> CheckResult:
    """Judges the fact in `domain` that "domains/{id}" or "nodes/{id}" has lost its id."""
    clash: facts_pb2.NameClash | None = clash_key(domain, subject).read(facts)
    if clash is None:
        return CheckResult()
    if subject.startswith("nodes/"):
        condition = _of_node(facts, domain, subject, clash)
    else:
        condition = _of_domain(facts, own_domain, domain, subject, clash)
    return CheckResult((condition,) if condition is not None else ())


def _of_node(
    facts: Facts, domain: str, subject: str, clash: facts_pb2.NameClash
) -> Condition | None:
    """The item follows the node when it moves, and ends when it is deleted."""
    home = home_of(facts, subject, lived_in=domain)
    if home is None or not exists(facts, home.domain, subject):
        return None
    node = subject.partition("/")[2]
    table = state_of(facts).authority
    controller = next(iter(table.controllers_above(home.domain)), "its controller")
    return Condition(
        Kind.NAME_CLASH,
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
    facts: Facts, own_domain: str, link: str, subject: str, clash: facts_pb2.NameClash
) -> Condition | None:
    state, domain = state_of(facts), subject.partition("/")[2]
    table = state.authority
    if clash.declined_parent or not is_declined(state, link, domain):
        return None
    is_below_link = table.is_within(own_domain, link)
    is_inside = table.is_within(domain, link) and exists(facts, domain, subject)
    controller = next(iter(table.controllers_above(link)), link)
    way_out = "create a domain with a new id, move the nodes there, and delete this one"
    if is_inside and not is_below_link and not clash.controller:
        message = (
            f"the id {domain} was given twice within {link}, so this domain does not reach "
            f"{controller}: {way_out}"
        )
    elif clash.given_up or (is_below_link and not is_inside):
        return None
    else:
        taken = f"{clash.controller} of its controller" if clash.controller else domain
        if clash.controller:
            way_out = f"set up a controller with a new id; {way_out}"
        message = (
            f"the id {taken} has an owner elsewhere, so nothing of this domain travels above {link}, where it works "
            f"on. At {controller}: {way_out}"
        )
    return Condition(
        Kind.NAME_CLASH,
        domain if is_inside else link,
        subject,
        Severity.HIGH,
        clash.time.ToMilliseconds(),
        message,
        f"souverixctl get nodes --domain {domain}"
        if is_inside
        else f"souverixctl describe domain {link}",
    )


def check_children(refused: Mapping[str, str], domain: str, now_ms: int) -> Iterator[Condition]:
    """Yields the configured children of `domain` that are refused. `refused` says why, by controller."""
    for controller, why in refused.items():
        subject, step = f"controllers/{controller}", "souverixctl federation topology"
        yield Condition(Kind.CHILD_REFUSED, domain, subject, Severity.HIGH, now_ms, why, step)
