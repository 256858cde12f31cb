"""Commands that manage policies and assess whether they are safe to expand. A policy is named DOMAIN/ID."""

import json

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands.fleet.policy_plan import preview_write
from souverix.cli.commands.fleet.strategy import strategy_options
from souverix.cli.component_options import declaration_options
from souverix.cli.editing import add_edit, add_label
from souverix.cli.output.table import Minor, Wide
from souverix.cli.resources import NodeImpact, Resource
from souverix.cli.results import enum_cell, flags_cell, labels, present, scoped_id
from souverix.cli.session import Session
from souverix.cli.waiting import add_wait
from souverix.client.software import declared_versions, format_versions
from souverix.manual_changes import OWNER_LABEL
from souverix.settings.options import option
from souverix.v1 import advice_pb2, policy_pb2


def format_ownership_warning(policy: policy_pb2.Policy) -> str:
    """Returns a warning about manual changes if the policy is managed by `apply`, or an empty string otherwise."""
    owner = policy.spec.labels.get(OWNER_LABEL, "")
    return owner and (
        f"this policy is managed by files owned by {owner}; make the same change there, or `apply` "
        "will refuse to update the policy"
    )


def _format_revision(policy: policy_pb2.Policy) -> str:
    if policy.degraded_reason:
        return f"{policy.latest_revision} (degraded)"
    states = {"paused": policy.paused, "awaiting approval": policy.awaits_approval}
    notes = ", ".join(state for state, applies in states.items() if applies)
    return policy.latest_revision + (f" ({notes})" if notes else "")


POLICIES = Resource(
    message=policy_pb2.Policy,
    merges_by_field=True,
    noun="policy",
    plural="policies",
    names="domains/*/policies/*",
    example="edge-zone-a1/base",
    columns={
        "POLICY": scoped_id,
        "VERSION": "spec.version",
        "COMPONENTS": lambda policy: format_versions(declared_versions(policy.spec)),
        "REVISION": _format_revision,
        "PRIORITY": "spec.priority",
        "ENFORCED": "spec.enforced",
        Minor("UPDATED BY"): "update_principal",
        Minor("CONTROLLER"): "last_controller",
        Minor("AGE"): "update_time",
        "FLAGS": flags_cell,
        Wide("LABELS"): labels,
    },
    spec_options=(
        option("--display-name NAME", "Human-readable name."),
        option("--policy-version LABEL", "Version label for the policy, such as policy-v2.1.", "version"),
        declaration_options,
        options.key_holder_option,
        option(
            "--priority N",
            "Precedence among policies in the same domain. The highest priority wins, and ties are "
            "broken by name. Default: 0.",
            type=click.IntRange(-(2**31), 2**31 - 1),
        ),
        option(
            "--enforced/--not-enforced",
            "Prevent subdomains from overriding this policy. Default: not enforced.",
            default=None,
        ),
        option(
            "--node-tag TAG",
            "Apply only to nodes with this tag. Repeatable; all tags must match. Default: all nodes.",
            "tags",
            multiple=True,
        ),
        options.constraint_options,
        strategy_options,
        option(
            "--component-order NAME",
            "The order in which a node updates components during a rollout. Repeatable. Default: by name.",
            "strategy__component_order",
            multiple=True,
        ),
    ),
    preview=preview_write,
    warning=lambda policy, _: format_ownership_warning(policy),
    node_impact=NodeImpact(
        methods=("Create", "Update", "Delete"),
        fields=[f.name for f in policy_pb2.PolicySpec.DESCRIPTOR.fields if f.name not in ("display_name", "labels")],
        node_filter=lambda spec: " AND ".join(f"tags:{json.dumps(tag, ensure_ascii=False)}" for tag in spec.tags),
    ),
)
POLICIES.add_get()
POLICIES.add_describe()
POLICIES.add_create("--version sip=2.1.0 --config sip:stir.mode=enforce")
POLICIES.add_set(
    "--version sip=2.1.1 --wave 10%",
    "\n\nSetting a rollout strategy option, such as --wave, makes this edit and all later edits roll "
    "out in waves. Use `--unset strategy` to remove the strategy, and --dry-run to preview the plan.",
)
POLICIES.add_delete("Policies in ancestor domains and subdomains still apply.")
add_edit(POLICIES)
add_label(POLICIES)
add_wait(POLICIES, "unconfirmed=false")


@verbs.get.command("advice")
@POLICIES.argument
@listing.options()
def get_advice(session: Session, name: str) -> None:
    """Assess whether it is safe to extend a policy to more nodes.

    Prints SAFE, WAIT, UNSAFE or UNKNOWN, with reasons, based on the nodes where the policy is already active. Apply the
    policy to a few nodes first, for example with --node-tag canary.

    \b
    souverixctl get advice edge-zone-a1/base
    """
    reply = session.connection.call(policy_pb2.ExplainPolicyRequest(name=name))
    domain, policy = options.short_name(name).split("/")

    def show() -> None:
        row = (enum_cell(reply, "advice"), "; ".join(reply.reasons))
        if session.output.rows_only:
            session.output.table(("POLICY", "ADVICE", "REASONS"), [(name, *row)], "")
        else:
            session.output.line(*row)
        if reply.advice in (advice_pb2.ADVICE_UNSAFE, advice_pb2.ADVICE_WAIT):
            node_filter = f"policy = {policy} AND (health != OK OR drift.state != IN_SPEC)"
            session.output.note(f"see souverixctl get nodes --domain {domain} --filter '{node_filter}'")

    present(session, reply, show)
