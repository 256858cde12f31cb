"""The attention queue page, and the next-step link for each attention item."""

import re
import shlex
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple
from urllib.parse import quote, urlencode

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient
from souverix.client.absences import Absences, fetch_absences
from souverix.console.display import enum_label, humanize_message, humanize_name, parse_time, short_name
from souverix.console.forms.action import get_denial_reasons
from souverix.console.lists import Columns, fetch_page
from souverix.console.view import PageView
from souverix.v1 import attention_pb2

#: The states of attention items that a user has dismissed.
DISMISSED_STATES = (attention_pb2.ATTENTION_STATE_ACKNOWLEDGED, attention_pb2.ATTENTION_STATE_SNOOZED)


class NextStepLink(NamedTuple):
    """A link to an attention item's next step. In `NEXT_STEPS`, a relative URL is resolved against the item's
    domain.
    """

    text: str
    url: str


_NODE = NextStepLink("View node", "/nodes/{id}")
_AUTHORITY = NextStepLink("View authority", "/domains/{domain}?selected=domains/{domain}")
_AUDIT = NextStepLink("View audit log", "audit")
_CONTROLLERS = NextStepLink("View controllers", "/domains/{domain}")
_REVISIONS = NextStepLink("View revisions", "rollouts/{id}")
_POLICIES = NextStepLink("View policies", "policies")
_REPLICAS = NextStepLink("View replicas", "/replicas")

#: Next steps by attention kind label. Kinds that are not listed concern a node, and link to its page.
NEXT_STEPS = {
    "node drift": NextStepLink("View drift", "/nodes/{id}"),
    "node quarantined": NextStepLink("Release", "/do/release-from-quarantine?name=nodes/{id}&back={back}"),
    "maintenance overdue": NextStepLink("End maintenance", "/do/leave-maintenance?name=nodes/{id}&back={back}"),
    "command unsuccessful": NextStepLink("View results", "/commands/{id}"),
    "conflict open": NextStepLink("Resolve", "conflicts?id={id}"),
    "unstored merge": NextStepLink("View merges", "conflicts?state=resolved"),
    "rollout blocked": NextStepLink("View rollout", "rollouts/{id}"),
    "redundancy group blocked": NextStepLink("View nodes", "nodes"),
    "redundancy group split": NextStepLink("View nodes", "nodes"),
    "policy degraded": NextStepLink("View rollout", "rollouts/{id}"),
    "enforced policy paused": NextStepLink("View rollout", "rollouts/{id}"),
    "secret restored": _REVISIONS,
    "zone patch obsolete": NextStepLink("View policy", "policies/{id}"),
    "values hidden": NextStepLink("View policy", "policies/{id}"),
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
    "nodes held": NextStepLink("View nodes", "nodes"),
    "backlog held": NextStepLink("View nodes", "nodes"),
    "log rolled back": NextStepLink("View conflicts", "conflicts"),
    "feed stale": NextStepLink("View feeds", "vulnerabilities"),
    "stray agent": NextStepLink("View nodes", "nodes"),
    "name collision": NextStepLink("View nodes", "nodes"),
    "controller disconnected": NextStepLink("View sync link", "/domains/{domain}"),
    "events dropped": NextStepLink("View dropped events", "audit?reason=EVENTS_DROPPED"),
    "OIDC audience shared": _CONTROLLERS,
    "revoked user writes": _AUDIT,
    "provider keys stale": NextStepLink("View rejected sign-ins", "audit?reason=TOKEN_KEY_UNKNOWN"),
    "writes not moved": NextStepLink("View late writes", "/domains/{id}/audit"),
    "replica down": _REPLICAS,
    "etcd member down": _REPLICAS,
    "etcd unavailable": _REPLICAS,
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
    "unsupported data": _CONTROLLERS,
    "version skew": _CONTROLLERS,
    "stream waiting": _CONTROLLERS,
}

#: Overrides for grouped items, where a link to a single resource would not make sense.
_GROUP_STEPS = {
    "command unsuccessful": NextStepLink("View commands", "commands"),
    "conflict open": NextStepLink("Resolve", "conflicts"),
    "unstored merge": NextStepLink("View merges", "conflicts?state=resolved"),
    "rollout blocked": NextStepLink("View rollouts", "rollouts"),
    "policy degraded": _POLICIES,
    "enforced policy paused": _POLICIES,
    "secret restored": _POLICIES,
    "zone patch obsolete": _POLICIES,
    "values hidden": _POLICIES,
    "writes not moved": _AUDIT,
}

#: The pages on which all items of a kind can be handled together. Each covers a domain's subtree.
_KIND_STEPS = _GROUP_STEPS | {
    "node drift": NextStepLink("View nodes", "nodes?filter=drift.state+%3D+DRIFTING"),
    "node autonomous": NextStepLink("View nodes", "nodes?filter=mode+%3D+AUTONOMOUS"),
    "node disconnected": NextStepLink("View nodes", "nodes?filter=mode+%3D+DISCONNECTED"),
    "node quarantined": NextStepLink("View nodes", "nodes?filter=phase+%3D+QUARANTINED"),
    "enrollment pending": NEXT_STEPS["enrollment pending"],
    "vulnerability": NEXT_STEPS["vulnerability"],
}


def kind_step_link(summary: attention_pb2.AttentionKindSummary, domain: str) -> NextStepLink | None:
    """Returns the next step for all items of a kind in a domain's subtree, or None if they have no common step."""
    step = _KIND_STEPS.get(enum_label(summary, "kind"))
    return step._replace(url=f"/domains/{domain}/{step.url}") if step else None


def kind_items_url(summary: attention_pb2.AttentionKindSummary, domain: str, state: str = "") -> str:
    """Returns the URL that lists the items of a kind. `state` selects the tab."""
    query = {"kind": enum_label(summary, "kind").lower().replace(" ", "-")}
    if state:
        query["state"] = state
    return f"/domains/{domain}/attention?{urlencode(query)}"


def format_cause(item: attention_pb2.AttentionItem) -> str:
    """Formats an item's cause for display, removing any prefix that repeats the title."""
    cause = item.cause.removeprefix(f"{item.title}, ")
    prefix, _, detail = cause.partition(": ")
    if detail and item.title.endswith(prefix.removeprefix("the rollout")):
        cause = detail
    cause = re.sub(r"(policy of )?\bpolicies/", "policy ", cause)
    return re.sub(r"(?<!\S)[a-z]+(_[a-z]+)+(?=[,; ]|$)", lambda match: humanize_name(match[0]), humanize_message(cause))


def next_step_link(item: attention_pb2.AttentionItem, return_url: str) -> NextStepLink:
    """Returns the link to an attention item's suggested next step.

    `return_url` is the page to return to after an action. If `return_url` is empty, the link leads to a read-only page
    instead of an action form.
    """
    kind, domain_url = enum_label(item, "kind"), f"/domains/{item.domain}/"
    if kind == "vulnerability":
        match shlex.split(item.next_step)[1:]:
            case ["create" | "set" as verb, "policy", name, *options] if return_url:
                return NextStepLink("Roll out the fix", _build_policy_form_url(verb, name, options, return_url))
            case ["set", "desired-state", node, *_] | ["command", "apply-desired", node]:
                return NextStepLink(_NODE.text, f"/nodes/{quote(node)}")
            case ["rollout", "status", name]:
                owner, _, policy = name.partition("/")
                rollout_id = policy if owner == item.domain else f"{owner}.{policy}"
                return NextStepLink("View rollout", f"{domain_url}rollouts/{quote(rollout_id)}")
            case ["get", "affected-nodes", vulnerability, *_]:
                return NextStepLink("View nodes", f"{domain_url}vulnerabilities/{quote(vulnerability)}")
    is_about_nodes = all(example.startswith("nodes/") for example in item.examples or [item.resource])
    if is_about_nodes and (item.examples or item.node_count > 1):
        text, node_filter = "View nodes", _build_node_filter(item)
        if not node_filter:
            text = "View sample nodes"
            node_filter = " OR ".join(f"id = {short_name(example)}" for example in item.examples)
        query = urlencode({"filter": f"domain = {item.domain} AND ({node_filter})"})
        return NextStepLink(text, f"{domain_url}nodes?{query}")
    step = (_GROUP_STEPS.get(kind) if item.examples else None) or NEXT_STEPS.get(kind, _CONTROLLERS)
    if is_about_nodes and (step is _CONTROLLERS or (step.url.startswith("/do/") and not return_url)):
        step = _NODE
    if "jobs" in item.resource.split("/")[-2:-1] and kind == "rollout blocked" and not item.examples:
        step = step._replace(url="jobs/{id}")
    if kind == "revoked caller" and item.next_step.endswith("--kind controller-revoked"):
        # The revocations page lists only certificates. The overview marks the domains of revoked controllers.
        step = NextStepLink("View domains", f"/domains/{item.domain}")
    elif kind == "revoked caller" and item.next_step.startswith("souverixctl get audit"):
        step = _AUDIT
    url = step.url.format(domain=item.domain, id=quote(short_name(item.resource)), back=quote(return_url))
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


async def summarize_open_items(
    client: AsyncClient, domain: str, as_of_time: Timestamp | None
) -> attention_pb2.ListAttentionItemsResponse:
    """Fetches one summary for each kind of open item in a domain's subtree."""
    return await client.call(_build_request(domain, as_of_time))


async def fetch_queue_absences(
    client: AsyncClient, reply: attention_pb2.ListAttentionItemsResponse, domain: str, as_of_time: Timestamp | None
) -> Absences:
    """Fetches the sites whose items in `reply`, which covers a domain's subtree, are only last known."""
    return await fetch_absences(client, domain, as_of_time) if reply.HasField("unreachable_since_time") else Absences()


def _build_request(domain: str, as_of_time: Timestamp | None) -> attention_pb2.ListAttentionItemsRequest:
    return attention_pb2.ListAttentionItemsRequest(
        domain=domain, include_subtree=True, as_of_time=as_of_time, summarize_kinds=True, page_size=1
    )


async def list_items(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Lists the open or dismissed attention items in a domain's subtree, most urgent first.

    The page has one row per kind, so that a widespread problem cannot bury a rare one. The `kind` parameter, such as
    "node-drift", lists the items of that kind instead. A CSV export always has one row per item.
    """
    domain, as_of_time = path["domain"], parse_time(query.get("at", ""))
    state, kind = query.get("state", ""), query.get("kind", "")
    request = _build_request(domain, as_of_time)
    if state:
        request.states.extend(DISMISSED_STATES)
    if kind:
        kind_name = f"ATTENTION_KIND_{kind.upper().replace('-', '_')}"
        request.MergeFrom(attention_pb2.ListAttentionItemsRequest(kinds=[kind_name]))
        listing = await fetch_page(client, request, query, COLUMNS)
        items = listing.rows
    else:
        listing = await fetch_page(client, request, {"state": state}, COLUMNS, size=1)
        listing = replace(listing, next_page="")  # The summaries cover all pages.
        items = [summary.top_items[0] for summary in listing.reply.kind_summaries]
    denials = await get_denial_reasons(
        client, "AttentionService/MarkAttentionItem", domain, {item.domain for item in items}
    )
    values = {
        "domain": domain,
        "listing": listing,
        "absences": await fetch_queue_absences(client, listing.reply, domain, as_of_time),
        "state": state,
        "kind": kind,
        "denials": denials,
        "markable_names": [item.name for item in items if item.domain not in denials],
        "format_cause": format_cause,
        "as_of_time": as_of_time,
    }
    return PageView("attention", "Needs attention", values, domain)
