"""Everything that needs attention, and where the next step for each item leads."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import quote, urlencode

from souverix.client import AsyncClient
from souverix.console.display import label, parse_time, sentence, short_name, words
from souverix.console.forms.action import denial_reasons
from souverix.console.lists import Columns, paged
from souverix.console.view import View
from souverix.v1 import attention_pb2

#: States of items that somebody has put aside.
MARKED = (attention_pb2.ATTENTION_STATE_ACKNOWLEDGED, attention_pb2.ATTENTION_STATE_SNOOZED)


class Step(NamedTuple):
    """The button for the next step. In `STEPS`, an address without a leading slash is below the item's domain."""

    text: str
    address: str


_NODE = Step("Open the node", "/nodes/{id}")
_AUTHORITY = Step("See who decides", "authority")
_AUDIT = Step("Read the audit log", "audit")
_CONTROLLERS = Step("See the controllers", "graph")
_REVISIONS = Step("See the revisions", "rollouts/{id}")
_POLICIES = Step("See the policies", "policies")
_REPLICAS = Step("See the replicas", "/replicas")

#: By the label of the kind. Other kinds are about a node, and lead to it.
STEPS = {
    "node drift": Step("See what differs", "/nodes/{id}"),
    "node quarantined": Step("Release", "/do/release-from-quarantine?name=nodes/{id}&back={back}"),
    "maintenance overdue": Step(
        "End maintenance", "/do/leave-maintenance?name=nodes/{id}&back={back}"
    ),
    "command unsuccessful": Step("See the answers", "/commands/{id}"),
    "conflict open": Step("Settle it", "conflicts?id={id}"),
    "rollout blocked": Step("See why", "rollouts/{id}"),
    "policy degraded": Step("See why", "rollouts/{id}"),
    "secret restored": _REVISIONS,
    "zone patch obsolete": Step("Open the policy", "policies/{id}"),
    "enrollment pending": Step("Review", "enrollments"),
    "TPM cleared": Step("See the enrollments", "enrollments?show=all"),
    "TPM replaced": Step("Review", "enrollments"),
    "node cloned": Step("Review", "enrollments"),
    "artifact held back": Step("See the artifacts", "artifacts"),
    "artifact content missing": Step("See the artifacts", "artifacts"),
    "secret key lost": _POLICIES,
    "vulnerability": Step("See the vulnerabilities", "vulnerabilities"),
    "revoked caller": Step("See the revocations", "revocations"),
    "log rolled back": Step("See the conflicts", "conflicts"),
    "feed stale": Step("See the feeds", "vulnerabilities"),
    "name collision": Step("See the nodes", "nodes"),
    "controller disconnected": Step("See the link", "graph"),
    "events dropped": Step("See what was dropped", "audit?reason=EVENTS_DROPPED"),
    "provider keys stale": Step("See refused sign-ins", "audit?reason=TOKEN_KEY_UNKNOWN"),
    "writes not moved": Step("See the late changes", "/domains/{id}/audit"),
    "replica down": _REPLICAS,
    "etcd member down": _REPLICAS,
    "authority mismatch": _AUTHORITY,
    "authority transfer pending": _AUTHORITY,
    "config mismatch": _AUTHORITY,
    "domain retired": _AUDIT,
    "move not closed": _AUDIT,
    "stream quarantined": _AUDIT,
    # These are put right on a controller's host, where a console can do nothing.
    "ca key failing": _CONTROLLERS,
    "backup overdue": _CONTROLLERS,
    "child unknown": _CONTROLLERS,
    "unknown to parent": _CONTROLLERS,
    "certificate expiring": _CONTROLLERS,
    "child limit": _CONTROLLERS,
    "feed update failed": _CONTROLLERS,
    "controller clock skew": _CONTROLLERS,
    "controller sync debt": _CONTROLLERS,
    "copies missing": _CONTROLLERS,
    "disk full": _CONTROLLERS,
    "recovery mode": _CONTROLLERS,
    "root superseded": _CONTROLLERS,
    "stream waiting": _CONTROLLERS,
}

#: For groups, where the step of a single item does not fit.
_GROUP_STEPS = {
    "command unsuccessful": Step("See the commands", "commands"),
    "conflict open": Step("Settle them", "conflicts"),
    "rollout blocked": Step("See the rollouts", "rollouts"),
    "policy degraded": _POLICIES,
    "secret restored": _POLICIES,
    "zone patch obsolete": _POLICIES,
    "writes not moved": _AUDIT,
}


def cause_of(item: attention_pb2.AttentionItem) -> str:
    """Returns the cause in words, without a beginning that repeats the title."""
    cause = item.cause.removeprefix(f"{item.title}, ")
    start, _, rest = cause.partition(": ")
    if rest and item.title.endswith(start.removeprefix("the rollout")):
        cause = rest
    cause = re.sub(r"(policy of )?\bpolicies/", "policy ", cause)
    return re.sub(r"(?<!\S)[a-z]+(_[a-z]+)+(?=[,; ]|$)", lambda m: words(m[0]), sentence(cause))


def step_of(item: attention_pb2.AttentionItem, back: str) -> Step:
    """Returns the button for the next step. An action returns to the page `back`; without one, none is offered."""
    kind, base = label(item, "kind"), f"/domains/{item.domain}/"
    if kind == "vulnerability":
        match shlex.split(item.next_step)[1:]:
            case ["create" | "set" as verb, "policy", name, *options] if back:
                return Step("Roll out the fix", _policy_form(verb, name, options, back))
            case ["set", "desired-state", node, *_] | ["command", "apply-desired", node]:
                return Step(_NODE.text, f"/nodes/{quote(node)}")
            case ["rollout", "status", name]:
                owner, _, policy = name.partition("/")
                share = policy if owner == item.domain else f"{owner}.{policy}"
                return Step("See the rollout", f"{base}rollouts/{quote(share)}")
            case ["get", "affected-nodes", vulnerability, *_]:
                return Step("See the nodes", f"{base}vulnerabilities/{quote(vulnerability)}")
    is_of_nodes = all(each.startswith("nodes/") for each in item.examples or [item.resource])
    if is_of_nodes and (item.examples or item.node_count > 1):
        text, selected = "See the nodes", _filter_of(item)
        if not selected:
            text = "See the first nodes"
            selected = " OR ".join(f"id = {short_name(each)}" for each in item.examples)
        query = urlencode({"filter": f"domain = {item.domain} AND ({selected})"})
        return Step(text, f"{base}nodes?{query}")
    step = (_GROUP_STEPS.get(kind) if item.examples else None) or STEPS.get(kind, _CONTROLLERS)
    if is_of_nodes and (step is _CONTROLLERS or (step.address.startswith("/do/") and not back)):
        step = _NODE
    if (
        "jobs" in item.resource.split("/")[-2:-1]
        and kind == "rollout blocked"
        and not item.examples
    ):
        step = step._replace(address="jobs/{id}")
    address = step.address.format(id=quote(short_name(item.resource)), back=quote(back))
    return Step(step.text, address if address.startswith("/") else base + address)


def _policy_form(verb: str, name: str, options: list[str], back: str) -> str:
    """Returns the address of the form that is equivalent to a `create policy` or `set policy` command."""
    domain, _, policy = name.partition("/")
    action, form = "create-policy", {"domain": domain, "id": policy}
    if verb == "set":
        action, form = "change-version", {"name": f"domains/{domain}/policies/{policy}"}
    for option, value in zip(options[::2], options[1::2], strict=False):
        field = option.removeprefix("--")
        form[field] = f"{form[field]}\n{value}" if field in form else value
    return f"/do/{action}?{urlencode(form | {'back': back})}"


def _filter_of(item: attention_pb2.AttentionItem) -> str:
    """Returns the filter for the nodes of a group or behind a relay; empty if no filter can tell them."""
    if item.kind == attention_pb2.ATTENTION_KIND_NODE_DRIFT:
        return "drift.state = DRIFTING"
    return next(iter(shlex.split(item.next_step.partition(" --filter ")[2])), "")


COLUMNS: Columns = {
    "Severity": lambda item: label(item, "severity"),
    "Title": lambda item: item.title,
    "Kind": lambda item: label(item, "kind"),
    "Domain": lambda item: item.domain,
    "Resource": lambda item: item.resource,
    "Since": lambda item: item.since,
    "Cause": lambda item: item.cause,
    "Next step": lambda item: item.next_step,
    "Domain not heard since": lambda item: item.unreachable_since_time,
    "State": lambda item: label(item, "state"),
    "Marked by": lambda item: item.mark_principal,
    "Reason": lambda item: item.mark.reason,
}


async def list_items(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows what needs attention in a domain and below, or what was put aside, the most urgent first."""
    domain, past = path["domain"], parse_time(query.get("at", ""))
    state = query.get("state", "")
    request = attention_pb2.ListAttentionItemsRequest(
        domain=domain, include_subtree=True, states=MARKED if state else (), as_of_time=past
    )
    found = await paged(client, request, query, COLUMNS)
    denied = await denial_reasons(
        client, "AttentionService/MarkAttentionItem", domain, {each.domain for each in found.rows}
    )
    values = {
        "domain": domain,
        "found": found,
        "state": state,
        "denied": denied,
        "cause_of": cause_of,
        "past": past,
    }
    return View("attention", "Needs attention", values, (domain,))
