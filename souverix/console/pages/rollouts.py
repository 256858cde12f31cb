"""The rollouts that concern a domain, and one of them in full."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping
from typing import Any

from google.protobuf.json_format import MessageToDict

from souverix.client import AsyncClient, Refused, StatusCode
from souverix.client.rollouts import is_job, nodes_in, not_updated_in, updated_in
from souverix.console.display import label, sentence
from souverix.console.forms.action import denial_reason
from souverix.console.lists import Columns, paged
from souverix.console.view import View
from souverix.v1 import job_pb2, policy_pb2, rollout_pb2

#: Number of revisions on a rollout's page.
MAX_REVISIONS = 20

#: The actions on a rollout, in display order.
CONTROLS = ("approve", "pause", "resume", "retry", "abort", "undo", "override")

_COLUMNS: Columns = {
    "Rollout": lambda each: each.id,
    "Domain": lambda each: each.domain,
    "Counted in": lambda each: each.share_domain or each.domain,
    "State": lambda each: label(each, "state"),
    "Since": lambda each: each.state_time,
    "Revision": lambda each: each.revision,
    "Content": lambda each: each.summary,
    "Nodes": lambda each: nodes_in(*each.waves),
    "Updated": lambda each: updated_in(*each.waves),
    "Others": lambda each: not_updated_in(each.waves),
    "Reason": lambda each: each.reason,
}
_NODE_COLUMNS: Columns = {
    "Node": lambda each: each.node,
    "Domain": lambda each: each.domain,
    "Wave": lambda each: each.wave,
    "State": lambda each: each.state,
    "Reason": lambda each: each.reason,
}


async def rollouts_of(
    client: AsyncClient, domain: str, count: int
) -> rollout_pb2.ListRolloutsResponse:
    """Returns the first `count` rollouts that concern a domain."""
    return await client.call(rollouts_request(domain, count))


async def list_rollouts(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Lists the rollouts of a domain and below, and those above that update its nodes. Running ones come first."""
    domain = path["domain"]
    rollouts, policy_denial, job_denial = await asyncio.gather(
        paged(client, rollouts_request(domain), query, _COLUMNS),
        denial_reason(client, "PolicyService/CreatePolicy", domain),
        denial_reason(client, "JobService/CreateJob", domain),
    )
    denials = {"policy": policy_denial, "job": job_denial}
    values = {"domain": domain, "rollouts": rollouts, "denials": denials}
    return View("rollouts", "Rollouts", values, (domain,))


def rollouts_request(domain: str, count: int = 0) -> rollout_pb2.ListRolloutsRequest:
    """Returns the request for the rollouts that concern a domain, active ones first. `count` is the page size."""
    return rollout_pb2.ListRolloutsRequest(
        domain=domain, include_subtree=True, include_shares=True, active_first=True, page_size=count
    )


def address_of(name: str) -> str:
    """Returns the address of the rollout page for the name of a policy, a job or a share."""
    _, domain, collection, id = name.split("/")
    return f"/domains/{domain}/{'jobs' if collection == 'jobs' else 'rollouts'}/{id}"


async def show_rollout(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the rollout of a policy or a job: its progress, its pending nodes, and the available actions."""
    subject = f"jobs/{path['job']}" if "job" in path else f"policies/{path['policy']}"
    name = f"domains/{path['domain']}/{subject}"
    rollout = (await client.call(rollout_pb2.GetRolloutRequest(name=name))).rollout
    method = "GetRollout" if rollout.share_domain else "ControlRollout"
    nodes, denial, source, revisions = await asyncio.gather(
        paged(
            client,
            rollout_pb2.ExplainRolloutRequest(name=name),
            query,
            _NODE_COLUMNS,
            rows=lambda reply: reply.nodes,
            total=lambda reply: reply.node_count,
        ),
        denial_reason(client, f"RolloutService/{method}", rollout.domain),
        _source_of(client, rollout),
        _revisions_of(client, rollout),
    )
    spec = MessageToDict(source.spec, preserving_proto_field_name=True) if source else {}
    values = {
        "rollout": rollout,
        "is_job": is_job(rollout),
        "source": source,
        "revisions": revisions,
        "report": nodes.reply,
        "nodes": nodes,
        "content": json.dumps(spec, indent=2, ensure_ascii=False, sort_keys=True),
        "denial": denial,
        "controls": [each for each in CONTROLS if not why_ineffective(each, rollout)],
    }
    return View("rollout", f"Rollout {rollout.id}", values, (path["domain"],))


async def _source_of(client: AsyncClient, rollout: rollout_pb2.Rollout) -> Any:
    """Returns the policy or job, or None for a share or a deleted policy."""
    if rollout.share_domain:
        return None
    if is_job(rollout):
        return (await client.call(job_pb2.GetJobRequest(name=rollout.name))).job
    try:
        return (await client.call(policy_pb2.GetPolicyRequest(name=rollout.name))).policy
    except Refused as error:
        if error.code is not StatusCode.NOT_FOUND:
            raise
        return None


async def _revisions_of(
    client: AsyncClient, rollout: rollout_pb2.Rollout
) -> list[policy_pb2.PolicyRevision]:
    if rollout.share_domain or is_job(rollout):
        return []
    request = policy_pb2.ListPolicyRevisionsRequest(name=rollout.name, page_size=MAX_REVISIONS)
    return list((await client.call(request)).revisions)


def why_ineffective(control: str, rollout: rollout_pb2.Rollout) -> str:
    """Returns why one of `CONTROLS` would have no effect on a rollout, or an empty string."""
    state = label(rollout, "state")
    if control == "approve":
        return "" if rollout.awaits_approval else "it is not awaiting approval"
    if control in ("undo", "override") and is_job(rollout):
        return "it is a job"
    if control == "undo":
        return ""
    if not rollout.HasField("strategy"):
        return "the policy has no strategy"
    if control == "abort" and not is_job(rollout) and rollout.revision == rollout.stable_revision:
        return "the revision is already stable, so only an undo rolls nodes back"
    has_failures = any(wave.failed or wave.stuck or wave.silent for wave in rollout.waves)
    is_job_over = is_job(rollout) and state in ("aborted", "expired")
    is_effective = {
        "pause": state in ("", "running", "tail"),
        "override": state != "aborted",
        "resume": state == "paused",
        "retry": (has_failures or state in ("paused", "aborted")) and not is_job_over,
        "abort": state in ("", "running", "paused")
        or (is_job(rollout) and state in ("waiting", "tail")),
    }[control]
    return "" if is_effective else f"it is {state_of(rollout)}"


def state_of(rollout: rollout_pb2.Rollout) -> str:
    """Returns the state of a rollout for people."""
    state = label(rollout, "state")
    words = {"": "starting", "waiting": "awaiting approval", "tail": "waiting for the last nodes"}
    return words.get(state, state)


def cause_in(reason: str) -> str:
    """Returns a controller's reason as a sentence, without the advice for which a page has buttons."""
    cause = re.split(r"; (?:resume it$|see `|use --|[^;]*`)", sentence(reason))[0]
    # Other reasons begin with an id, whose case matters.
    if re.match(r"(all|another|at|its?|no|node|the|wave) ", cause):
        cause = cause[0].upper() + cause[1:]
    return cause and f"{cause.rstrip('.')}."
