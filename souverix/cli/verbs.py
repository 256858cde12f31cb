"""The verbs that all kinds of resources share, as `VERB KIND [NAME]`.

The module of a kind adds its commands to the verbs. It is loaded when the kind is named.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

import click

from souverix.cli.session import Verbs

#: The kinds, as SINGULAR/PLURAL, with their modules in `commands`. Of several, the first has the most used commands.
MODULES = {
    "advice": "fleet.policies",
    "affected-node/affected-nodes": "fleet.components",
    "agent-key/agent-keys": "fleet.node_writes",
    "artifact/artifacts": "fleet.artifacts",
    "attention": "fleet.attention",
    "attestation/attestations": "trust.attestation",
    "attestation-policy/attestation-policies": "trust.attestation",
    "audit": "federation.audit",
    "authority": "federation.authority",
    "availability": "federation.availability",
    "baseline/baselines": "trust.attestation",
    "blob/blobs": "fleet.blobs",
    "command/commands": "fleet.commands",
    "conflict/conflicts": "federation.conflicts",
    "desired-state": "fleet.node_writes",
    "domain/domains": "federation.domains",
    "drift": "fleet.drift",
    "enrollment/enrollments": "trust.enrollment",
    "envelope/envelopes": "fleet.artifacts",
    "graph": "fleet.graph",
    "history": "fleet.node",
    "impact": "fleet.graph",
    "lifecycle": "fleet.lifecycle",
    "node/nodes": "fleet.nodes fleet.node_writes fleet.node",
    "observation/observations": "fleet.node",
    "overview": "fleet.overview",
    "path/paths": "fleet.graph",
    "payload/payloads": "fleet.payloads",
    "peer/peers": "federation.peers",
    "placement": "fleet.node_writes",
    "policy/policies": "fleet.policies",
    "reconnect/reconnects": "fleet.reconnects",
    "relationship/relationships": "fleet.relationships",
    "revocation/revocations": "trust.certificates",
    "role-binding/role-bindings": "trust.access",
    "rollout/rollouts": "fleet.rollouts",
    "sbom/sboms": "fleet.components",
    "stream/streams": "federation.peers",
    "supply-policy/supply-policies": "fleet.artifacts",
    "token/tokens": "trust.enrollment",
    "unapplied-batch/unapplied-batches": "federation.signing_keys",
    "unverified-node/unverified-nodes": "fleet.artifacts",
    "verdict/verdicts": "fleet.artifacts",
    "verification-summary/verification-summaries": "fleet.artifacts",
    "waiver/waivers": "fleet.drift",
}
#: The singular and the plural of a kind, by either of them.
KINDS = {word: kind.split("/") for kind in MODULES for word in kind.split("/")}


class ResourceVerb(Verbs):
    """A verb, with a command for each kind of resource that it applies to."""

    def __init__(self, name: str, **attributes: Any) -> None:
        super().__init__(name, subcommand_metavar="KIND [NAME]", options_metavar="", **attributes)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Returns the command for a kind, in singular or plural. Loads its modules until one has added it."""
        forms = KINDS.get(cmd_name)
        for module in MODULES["/".join(forms)].split() if forms else ():
            import_module(f"souverix.cli.commands.{module}")
            for form in forms or ():
                if form in self.commands:
                    return self.commands[form]
        return None

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Returns all kinds that the verb applies to."""
        for kind in KINDS:
            self.get_command(ctx, kind)
        return super().list_commands(ctx)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the kinds."""
        self.write_commands(formatter, "Kinds", self.list_commands(ctx))


get = ResourceVerb(
    "get",
    help="List resources, or show one in a line.\n\n"
    "A kind may be singular or plural. A controller answers from the events that it has received, and lists show how"
    " old this state is. With -w, changes follow; a watch continues if its stream breaks or another replica takes"
    " over.\n\n"
    "\b\nsouverixctl get nodes --domain region-a --subtree\nsouverixctl get node a1-gw-1 -o yaml\n"
    "souverixctl get attention -w",
)
describe = ResourceVerb(
    "describe",
    help="Show one resource in detail.\n\nThe text is for people. For programs, use -o json.\n\n"
    "\b\nsouverixctl describe node a1-gw-1",
)
create = ResourceVerb(
    "create",
    help="Create a resource from options or from a file.\n\n"
    "\b\nsouverixctl create node a1-gw-1 --domain edge-zone-a1 --kind gateway\n"
    "souverixctl create rollout global/gateway-2 --target-version 2.0 --wave 10%",
)
set_ = ResourceVerb(
    "set",
    help="Change fields of a resource.\n\n"
    "\b\nsouverixctl set desired-state a1-gw-1 --target-version 2.1.0\n"
    "souverixctl set policy global/base --config log.level=info",
)
edit = ResourceVerb(
    "edit",
    help="Change a resource in your editor.\n\n\b\nsouverixctl edit policy global/base",
)
delete = ResourceVerb(
    "delete",
    help="Delete a resource.\n\nIds of nodes and domains cannot be used again.\n\n"
    '\b\nsouverixctl delete node a1-gw-1 --reason "scrapped"',
)
label = ResourceVerb(
    "label",
    help="Add, change or remove labels.\n\n\b\nsouverixctl label node a1-gw-1 site=harbour rack-",
)
wait = ResourceVerb(
    "wait",
    help="Wait until a resource meets a condition.\n\n"
    "\b\nsouverixctl wait node a1-gw-1 --for mode=LIVE\n"
    "souverixctl wait rollout global/gateway-2 --for state=COMPLETED --wait-timeout 2h",
)
ALL = (get, describe, create, set_, edit, delete, label, wait)
