"""The rollout list and the rollout detail page."""

import asyncio
import json
import re
from collections.abc import Mapping
from typing import Any

from google.protobuf.json_format import MessageToDict

from souverix.cli.output.json_yaml import write_yaml
from souverix.client import ApiError, AsyncClient, StatusCode
from souverix.client.rollouts import (
    count_updated_nodes,
    count_wave_nodes,
    describe_exception_scope,
    describe_not_updated,
    excuse_planned_absences,
    get_active_exceptions,
    is_job,
    list_other_stops,
)
from souverix.console.connectivity import load_absences
from souverix.console.display import enum_label, humanize_message
from souverix.console.forms.action import get_denial_reason
from souverix.console.lists import Columns, fetch_page
from souverix.console.pages.rollout_verdict import build_verdict, describe_waves, find_wait
from souverix.console.view import PageView
from souverix.v1 import job_pb2, policy_pb2, rollout_pb2

#: Number of revisions on a rollout's page.
MAX_REVISIONS = 20

#: The actions on a rollout, in display order.
CONTROLS = ("approve", "pause", "resume", "retry", "promote", "abort", "undo", "override")

_COLUMNS: Columns = {
    "Rollout": lambda rollout: rollout.id,
    "Domain": lambda rollout: rollout.domain,
    "Scope": lambda rollout: rollout.share_domain or rollout.domain,
    "State": lambda rollout: enum_label(rollout, "state"),
    "Since": lambda rollout: rollout.state_time,
    "Revision": lambda rollout: rollout.revision,
    "Content": lambda rollout: rollout.summary,
    "Nodes": lambda rollout: count_wave_nodes(*rollout.waves),
    "Updated": lambda rollout: count_updated_nodes(*rollout.waves),
    "Not updated": lambda rollout: describe_not_updated(rollout.waves),
    "Reason": lambda rollout: rollout.reason,
}
_NODE_COLUMNS: Columns = {
    "Node": lambda row: row.node,
    "Domain": lambda row: row.domain,
    "Wave": lambda row: row.wave,
    "State": lambda row: row.state,
    "Reason": lambda row: row.reason,
}


async def fetch_rollouts(client: AsyncClient, domain: str, count: int) -> rollout_pb2.ListRolloutsResponse:
    """Fetches the first `count` rollouts that affect a domain."""
    return await client.call(rollouts_request(domain, count))


async def list_rollouts(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Lists the rollouts in a domain's subtree and the inherited rollouts that affect its nodes, active ones first."""
    domain = path["domain"]
    rollouts, policy_denial, job_denial = await asyncio.gather(
        fetch_page(client, rollouts_request(domain), query, _COLUMNS),
        get_denial_reason(client, "PolicyService/CreatePolicy", domain),
        get_denial_reason(client, "JobService/CreateJob", domain),
    )
    denials = {"policy": policy_denial, "job": job_denial}
    values = {"domain": domain, "rollouts": rollouts, "denials": denials}
    return PageView("rollouts", "Rollouts", values, domain)


def rollouts_request(domain: str, count: int = 0) -> rollout_pb2.ListRolloutsRequest:
    """Builds a request for the rollouts that affect a domain, active ones first. `count` is the page size."""
    return rollout_pb2.ListRolloutsRequest(
        domain=domain, include_subtree=True, include_shares=True, active_first=True, page_size=count
    )


def rollout_url(name: str) -> str:
    """Returns the rollout page URL for the resource name of a policy, a job or an inherited rollout."""
    _, domain, collection, resource_id = name.split("/")
    return f"/domains/{domain}/{'jobs' if collection == 'jobs' else 'rollouts'}/{resource_id}"


async def show_rollout(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Shows the rollout of a policy or a job: its progress, its pending nodes, and the available actions."""
    subject = f"jobs/{path['job']}" if "job" in path else f"policies/{path['policy']}"
    name = f"domains/{path['domain']}/{subject}"
    rollout = (await client.call(rollout_pb2.GetRolloutRequest(name=name))).rollout
    nodes, denial, source, revisions = await asyncio.gather(
        fetch_page(
            client,
            rollout_pb2.ExplainRolloutRequest(name=rollout.name),
            query,
            _NODE_COLUMNS,
            rows=lambda reply: reply.nodes,
            total=lambda reply: reply.node_count,
        ),
        get_denial_reason(client, "RolloutService/ControlRollout", rollout.share_domain or rollout.domain),
        _get_policy_or_job(client, rollout),
        _list_revisions(client, rollout),
    )
    if any(domain.unreachable for domain in nodes.reply.domains):
        excuse_planned_absences(nodes.reply, await load_absences(client, nodes.reply.domains[0].domain))
    spec = MessageToDict(source.spec) if source else {}
    values = {
        "rollout": rollout,
        "is_job": is_job(rollout),
        "source": source,
        "revisions": revisions,
        "exceptions": [
            (exception, describe_exception_scope(exception)) for exception in get_active_exceptions(rollout)
        ],
        "other_stops": list_other_stops(rollout),
        "can_view_whole": bool(rollout.share_domain)
        and not await get_denial_reason(client, "RolloutService/ListRollouts", rollout.domain),
        "report": nodes.reply,
        "verdict": build_verdict(rollout, nodes.reply),
        "wait": find_wait(rollout, nodes.reply),
        "wave_states": describe_waves(rollout, nodes.reply),
        "sites": sorted(nodes.reply.sites, key=_rank_site),
        "nodes": nodes,
        # Sort the keys, because protobuf maps have no stable order.
        "content": write_yaml(json.loads(json.dumps(spec, sort_keys=True))),
        "denial": denial,
        "controls": [control for control in CONTROLS if not no_effect_reason(control, rollout)],
    }
    return PageView("rollout", f"Rollout {rollout.id}", values, rollout.share_domain or rollout.domain)


def _rank_site(site: rollout_pb2.RolloutSite) -> int:
    """Sorts stopped and blocked sites first, and completed sites last."""
    return {"paused": 0, "aborted": 0, "blocked": 0, "completed": 2}.get(enum_label(site, "state"), 1)


async def _get_policy_or_job(client: AsyncClient, rollout: rollout_pb2.Rollout) -> Any:
    """Fetches a rollout's policy or job. Returns None for an inherited rollout or a deleted policy."""
    if rollout.share_domain:
        return None
    if is_job(rollout):
        return (await client.call(job_pb2.GetJobRequest(name=rollout.name))).job
    try:
        return (await client.call(policy_pb2.GetPolicyRequest(name=rollout.name))).policy
    except ApiError as error:
        if error.code is not StatusCode.NOT_FOUND:
            raise
        return None


async def _list_revisions(client: AsyncClient, rollout: rollout_pb2.Rollout) -> list[policy_pb2.PolicyRevision]:
    if rollout.share_domain or is_job(rollout):
        return []
    request = policy_pb2.ListPolicyRevisionsRequest(name=rollout.name, page_size=MAX_REVISIONS)
    return list((await client.call(request)).revisions)


def no_effect_reason(action: str, rollout: rollout_pb2.Rollout) -> str:
    """Returns why an action, such as "pause", would have no effect on a rollout. Returns an empty string if the action
    applies.
    """
    state = enum_label(rollout, "state")
    if rollout.share_domain and action != "override":
        return _no_local_effect_reason(action, rollout)
    if action == "approve":
        return "" if rollout.awaits_approval else "it is not awaiting approval"
    if action in ("promote", "undo") and is_job(rollout):
        return "jobs do not support this action"
    if action == "undo" or (action == "override" and not is_job(rollout)):
        return ""
    if not (rollout.HasField("strategy") or _applies_without_strategy(action, state)):
        return "the policy has no strategy"
    if action == "abort" and not is_job(rollout) and rollout.revision == rollout.stable_revision:
        return "the revision is already stable, so only an undo rolls nodes back"
    has_failures = any(wave.failed or wave.stuck or wave.silent for wave in rollout.waves)
    has_job_ended = is_job(rollout) and state in ("aborted", "expired")
    is_effective = {
        "pause": state in ("", "running", "tail", "blocked"),
        "override": not has_job_ended and (state != "completed" or has_failures),
        "resume": state == "paused",
        "promote": state in ("running", "paused") and bool(rollout.strategy.waves),
        "retry": (has_failures or state in ("paused", "aborted")) and not has_job_ended,
        "abort": state in ("", "running", "paused") or (is_job(rollout) and state in ("waiting", "tail")),
    }[action]
    return "" if is_effective else f"it is {format_rollout_state(rollout)}"


def _applies_without_strategy(action: str, state: str) -> bool:
    """Returns whether an action can apply to a policy that has no rollout strategy."""
    return state in ("tail", "blocked") if action == "pause" else action in ("resume", "retry") and state == "paused"


def _no_local_effect_reason(action: str, share: rollout_pb2.Rollout) -> str:
    """Implements `no_effect_reason` for a domain's share of an inherited rollout."""
    state = enum_label(share, "state")
    if action in ("approve", "promote", "undo"):
        return f"only {share.domain} can {action} it"
    if not (share.HasField("strategy") or _applies_without_strategy(action, state)):
        return "the policy has no strategy"
    has_own_stop = any(stop.domain == share.share_domain for stop in share.local_stops)
    has_failures = any(wave.failed or wave.stuck or wave.silent for wave in share.waves)
    has_job_ended = is_job(share) and state in ("aborted", "expired", "completed")
    is_effective = {
        "pause": not has_own_stop and state not in ("aborted", "completed"),
        "resume": has_own_stop,
        "retry": has_own_stop or (has_failures and state not in ("paused", "aborted")),
        "abort": state != "aborted",
    }[action]
    return "" if is_effective and not has_job_ended else f"it is {format_rollout_state(share)}"


def format_rollout_state(rollout: rollout_pb2.Rollout) -> str:
    """Returns the display label for a rollout's state."""
    state = enum_label(rollout, "state")
    waiting = "awaiting approval" if rollout.awaits_approval else "waiting"
    labels = {"": "starting", "waiting": waiting, "tail": "waiting for remaining nodes"}
    return labels.get(state, state)


def format_rollout_reason(reason: str) -> str:
    """Formats a rollout reason as a sentence, dropping CLI hints for which the page has buttons."""
    cause = re.split(r"; (?:fix the cause |use --|[^;]*`)", humanize_message(reason))[0]
    # Capitalize only known words, because a reason can also start with a case-sensitive ID.
    if re.match(r"(a|all|another|at|its?|no|node|on|the|wave) ", cause):
        cause = cause[0].upper() + cause[1:]
    return cause and f"{cause.rstrip('.')}."
