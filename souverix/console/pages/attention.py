"""The attention queue page, and the next-step link for each attention item."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import quote, urlencode

from souverix.client import AsyncClient
from souverix.console.display import (
    enum_label,
    humanize_message,
    humanize_name,
    parse_time,
    short_name,
)
from souverix.console.forms.action import get_denial_reasons
from souverix.console.lists import Columns, fetch_page
from souverix.console.view import PageView
from souverix.v1 import attention_pb2

#: The states of attention items that a user has dismissed.
DISMISSED_STATES = (
    attention_pb2.ATTENTION_STATE_ACKNOWLEDGED,
    attention_pb2.ATTENTION_STATE_SNOOZED,
)


class NextStepLink(NamedTuple):
    """A link to an attention item's next step. In `NEXT_STEPS`, a relative URL is resolved against the item's
    domain.
    """

    text: str
    url: str


_NODE = NextStepLink("View node", "/nodes/{id}")
_AUTHORITY = NextStepLink("View authority", "authority")
_AUDIT = NextStepLink("View audit log", "audit")
_CONTROLLERS = NextStepLink("View controllers", "graph")
_REVISIONS = NextStepLink("View revisions", "rollouts/{id}")
_POLICIES = NextStepLink("View policies", "policies")
_REPLICAS = NextStepLink("View replicas", "/replicas")

#: Next steps by attention kind label. Kinds that are not listed concern a node, and link to its page.
NEXT_STEPS = {
    "node drift": NextStepLink("View drift", "/nodes/{id}"),
    "node quarantined": NextStepLink(
        "Release", "/do/release-from-quarantine?name=nodes/{id}&back={back}"
    ),
    "maintenance overdue": NextStepLink(
        "End maintenance", "/do/leave-maintenance?name=nodes/{id}&back={back}"
    ),
    "command unsuccessful": NextStepLink("View results", "/commands/{id}"),
    "conflict open": NextStepLink("Resolve", "conflicts?id={id}"),
    "rollout blocked": NextStepLink("View rollout", "rollouts/{id}"),
    "redundancy group blocked": NextStepLink("View nodes", "nodes"),
    "redundancy group split": NextStepLink("View nodes", "nodes"),
    "policy degraded": NextStepLink("View rollout", "rollouts/{id}"),
    "enforced policy paused": NextStepLink("View rollout", "rollouts/{id}"),
    "secret restored": _REVISIONS,
    "zone patch obsolete": NextStepLink("View policy", "policies/{id}"),
    "enrollment pending": NextStepLink("Review", "enrollments"),
    "TPM cleared": NextStepLink("View enrollments", "enrollments?show=all"),
    "TPM replaced": NextStepLink("Review", "enrollments"),
    "node cloned": NextStepLink("Review", "enrollments"),
    "artifact held back": NextStepLink("View artifacts", "artifacts"),
    "artifact content missing": NextStepLink("View artifacts", "artifacts"),
    "secret key lost": _POLICIES,
    "secrets exposed": _POLICIES,
    "vulnerability": NextStepLink("View vulnerabilities", "vulnerabilities"),
    "revoked caller": NextStepLink("View revocations", "revocations"),
    "log rolled back": NextStepLink("View conflicts", "conflicts"),
    "feed stale": NextStepLink("View feeds", "vulnerabilities"),
    "stray agent": NextStepLink("View nodes", "nodes"),
    "name collision": NextStepLink("View nodes", "nodes"),
    "controller disconnected": NextStepLink("View sync link", "graph"),
    "events dropped": NextStepLink("View dropped events", "audit?reason=EVENTS_DROPPED"),
    "OIDC audience shared": _CONTROLLERS,
    "revoked user writes": _AUDIT,
    "provider keys stale": NextStepLink("View rejected sign-ins", "audit?reason=TOKEN_KEY_UNKNOWN"),
    "writes not moved": NextStepLink("View late writes", "/domains/{id}/audit"),
    "replica down": _REPLICAS,
    "etcd member down": _REPLICAS,
    "authority mismatch": _AUTHORITY,
    "authority transfer pending": _AUTHORITY,
    "config mismatch": _AUTHORITY,
    "controller revoked": _AUDIT,
    "domain retired": _AUDIT,
    "move not closed": _AUDIT,
    "move stalled": _AUDIT,
    "node writes not moved": NextStepLink("View node", "/nodes/{id}"),
    "void writes copied": _AUDIT,
    "stream quarantined": _AUDIT,
    # These problems must be fixed on the controller's host, so the console can only link to the graph.
    "ca key failing": _CONTROLLERS,
    "signing key inactive": _CONTROLLERS,
    "backup overdue": _CONTROLLERS,
    "bundle incomplete": _CONTROLLERS,
    "child unknown": _CONTROLLERS,
    "unknown to parent": _CONTROLLERS,
    "certificate expiring": _CONTROLLERS,
    "child limit": _CONTROLLERS,
    "feed update failed": _CONTROLLERS,
    "controller clock skew": _CONTROLLERS,
    "controller sync debt": _CONTROLLERS,
    "copies missing": _CONTROLLERS,
    "disk full": _CONTROLLERS,
    "log damaged": _CONTROLLERS,
    "recovery mode": _CONTROLLERS,
    "root superseded": _CONTROLLERS,
    "state mismatch": _CONTROLLERS,
    "stream waiting": _CONTROLLERS,
}

#: Overrides for grouped items, where a link to a single resource would not make sense.
_GROUP_STEPS = {
    "command unsuccessful": NextStepLink("View commands", "commands"),
    "conflict open": NextStepLink("Resolve", "conflicts"),
    "rollout blocked": NextStepLink("View rollouts", "rollouts"),
    "policy degraded": _POLICIES,
    "enforced policy paused": _POLICIES,
    "secret restored": _POLICIES,
    "zone patch obsolete": _POLICIES,
    "writes not moved": _AUDIT,
}


def format_cause(item: attention_pb2.AttentionItem) -> str:
    """Formats an item's cause for display, removing any prefix that repeats the title."""
    cause = item.cause.removeprefix(f"{item.title}, ")
    prefix, _, detail = cause.partition(": ")
    if detail and item.title.endswith(prefix.removeprefix("the rollout")):
        cause = detail
    cause = re.sub(r"(policy of )?\bpolicies/", "policy ", cause)
    return re.sub(
        r"(?<!\S)[a-z]+(_[a-z]+)+(?=[,; ]|$)",
        lambda match: humanize_name(match[0]),
        humanize_message(cause),
    )


def next_step_link(item: attention_pb2.AttentionItem, return_url: str) -> NextStepLink:
    """Returns the link to an attention item's suggested next step.

    `return_url` is the page to return to after an action. If `return_url` is empty, the link leads to a read-only page
    instead of an action form.
    """
    kind, domain_url = enum_label(item, "kind"), f"/domains/{item.domain}/"
    if kind == "vulnerability":
        match shlex.split(item.next_step)[1:]:
            case ["create" | "set" as verb, "policy", name, *options] if return_url:
                return NextStepLink(
                    "Roll out the fix", _build_policy_form_url(verb, name, options, return_url)
                )
            case ["set", "desired-state", node, *_] | ["command", "apply-desired", node]:
                return NextStepLink(_NODE.text, f"/nodes/{quote(node)}")
            case ["rollout", "status", name]:
                owner, _, policy = name.partition("/")
                rollout_id = policy if owner == item.domain else f"{owner}.{policy}"
                return NextStepLink("View rollout", f"{domain_url}rollouts/{quote(rollout_id)}")
            case ["get", "affected-nodes", vulnerability, *_]:
                return NextStepLink(
                    "View nodes", f"{domain_url}vulnerabilities/{quote(vulnerability)}"
                )
    is_about_nodes = all(
        example.startswith("nodes/") for example in item.examples or [item.resource]
    )
    if is_about_nodes and (item.examples or item.node_count > 1):
        text, node_filter = "View nodes", _build_node_filter(item)
        if not node_filter:
            text = "View sample nodes"
            node_filter = " OR ".join(f"id = {short_name(example)}" for example in item.examples)
        query = urlencode({"filter": f"domain = {item.domain} AND ({node_filter})"})
        return NextStepLink(text, f"{domain_url}nodes?{query}")
    step = (_GROUP_STEPS.get(kind) if item.examples else None) or NEXT_STEPS.get(kind, _CONTROLLERS)
    if is_about_nodes and (
        step is _CONTROLLERS or (step.url.startswith("/do/") and not return_url)
    ):
        step = _NODE
    if (
        "jobs" in item.resource.split("/")[-2:-1]
        and kind == "rollout blocked"
        and not item.examples
    ):
        step = step._replace(url="jobs/{id}")
    if kind == "revoked caller" and item.next_step.endswith("--kind controller-revoked"):
        # The revocations page lists only certificates. The overview marks the domains of revoked controllers.
        step = NextStepLink("View domains", f"/domains/{item.domain}")
    elif kind == "revoked caller" and item.next_step.startswith("souverixctl get audit"):
        step = _AUDIT
    url = step.url.format(id=quote(short_name(item.resource)), back=quote(return_url))
    return NextStepLink(step.text, url if url.startswith("/") else domain_url + url)


def _build_policy_form_url(verb: str, name: str, options: list[str], return_url: str) -> str:
    """Returns the URL of the form that is equivalent to a `create policy` or `set policy` command."""
    domain, _, policy = name.partition("/")
    action, form = "create-policy", {"domain": domain, "id": policy}
    if verb == "set":
        action, form = "edit-policy", {"name": f"domains/{domain}/policies/{policy}"}
    for option, value in zip(options[::2], options[1::2], strict=False):
        field = option.removeprefix("--")
        form[field] = f"{form[field]}\n{value}" if field in form else value
    return f"/do/{action}?{urlencode(form | {'back': return_url})}"


def _build_node_filter(item: attention_pb2.AttentionItem) -> str:
    """Returns a filter for the nodes that an attention item covers, or an empty string if no filter is available."""
    if item.kind == attention_pb2.ATTENTION_KIND_NODE_DRIFT:
        return "drift.state = DRIFTING"
    return next(iter(shlex.split(item.next_step.partition(" --filter ")[2])), "")


COLUMNS: Columns = {
    "Severity": lambda item: enum_label(item, "severity"),
    "Title": lambda item: item.title,
    "Kind": lambda item: enum_label(item, "kind"),
    "Domain": lambda item: item.domain,
    "Resource": lambda item: item.resource,
    "Since": lambda item: item.since,
    "Cause": lambda item: item.cause,
    "Next step": lambda item: item.next_step,
    "Domain unreachable since": lambda item: item.unreachable_since_time,
    "State": lambda item: enum_label(item, "state"),
    "Marked by": lambda item: item.mark_principal,
    "Reason": lambda item: item.mark.reason,
}


async def list_items(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> PageView:
    """Lists the open or dismissed attention items in a domain's subtree, most urgent first."""
    domain, as_of_time = path["domain"], parse_time(query.get("at", ""))
    state = query.get("state", "")
    request = attention_pb2.ListAttentionItemsRequest(
        domain=domain,
        include_subtree=True,
        states=DISMISSED_STATES if state else (),
        as_of_time=as_of_time,
    )
    listing = await fetch_page(client, request, query, COLUMNS)
    denials = await get_denial_reasons(
        client, "AttentionService/MarkAttentionItem", domain, {item.domain for item in listing.rows}
    )
    values = {
        "domain": domain,
        "listing": listing,
        "state": state,
        "denials": denials,
        "format_cause": format_cause,
        "as_of_time": as_of_time,
    }
    return PageView("attention", "Needs attention", values, domain)
