"""The program and its verbs, which are loaded when they are used, and with them gRPC, protobuf and rich.

Every run loads what this module imports.
"""

from __future__ import annotations

import click

from souverix.cli.exit_codes import ExitCode
from souverix.cli.global_options import global_options, version_option
from souverix.settings.commands import DeferredCommand, DeferringGroup

PROGRAM = "souverixctl"
COMPLETION_VARIABLE = "_SOUVERIXCTL_COMPLETE"

EXAMPLES = """\b
Examples:
  export SOUVERIX_SERVER=127.0.0.1:7400
  souverixctl federation status
  souverixctl overview
  souverixctl attention --domain region-a --subtree
  souverixctl get nodes --domain region-a --subtree
  souverixctl set desired-state a1-gw-1 --version 2.1.0 --wait-durable global
  souverixctl command ping --domain edge-zone-a1 --wait
  souverixctl watch conflicts -o json
  souverixctl audit verify --all-lanes
"""
EXIT_CODES = "\b\nExit codes:\n" + "\n".join(
    f"  {code.value:<3}  {code.meaning}" for code in ExitCode
)


#: In the order of the help: the most used ones first.
VERBS = (
    DeferredCommand(
        "overview", "souverix.cli.commands.fleet.overview:overview", "Summarise the fleet."
    ),
    DeferredCommand(
        "nodes",
        "souverix.cli.commands.fleet.nodes:nodes_verb",
        "List nodes, with filters and in any order.",
    ),
    DeferredCommand(
        "count-nodes",
        "souverix.cli.commands.fleet.nodes:count_nodes",
        short_help="Count nodes by version, label, mode and so on.",
    ),
    DeferredCommand(
        "node",
        "souverix.cli.commands.fleet.node:node_verb",
        "Show one node: its desired and reported state, and its newest events.",
    ),
    DeferredCommand(
        "attention",
        "souverix.cli.commands.fleet.attention:group",
        "What needs attention first: drift, lost nodes and controllers, conflicts, failed commands.",
    ),
    DeferredCommand("get", "souverix.cli.verbs:get", "Show one resource, or a list."),
    DeferredCommand(
        "describe",
        "souverix.cli.verbs:describe",
        "Show everything known about one resource, for people.",
    ),
    DeferredCommand(
        "watch",
        "souverix.cli.verbs:watch",
        "Show the present state, then every change, until interrupted.",
    ),
    DeferredCommand(
        "create",
        "souverix.cli.verbs:create",
        "Create a domain, a node, a policy or a relationship.",
    ),
    DeferredCommand(
        "set",
        "souverix.cli.verbs:set_",
        "Change a node, a domain, a policy or a relationship, or the desired state of a node.",
    ),
    DeferredCommand(
        "delete",
        "souverix.cli.verbs:delete",
        "Delete a node, a domain, a policy or a relationship.",
    ),
    DeferredCommand("move", "souverix.cli.verbs:move", "Move a node to another domain."),
    DeferredCommand(
        "lifecycle",
        "souverix.cli.commands.fleet.lifecycle:transition",
        "Change the lifecycle phase of a node.",
    ),
    DeferredCommand(
        "lifecycle-all",
        "souverix.cli.commands.fleet.lifecycle:transition_all",
        "Change the lifecycle phase of all nodes that match.",
    ),
    DeferredCommand(
        "history",
        "souverix.cli.commands.fleet.node:history",
        "Show a node's lifecycle, its connectivity and its own events, oldest first.",
    ),
    DeferredCommand(
        "replay",
        "souverix.cli.commands.fleet.reconnects:replay",
        "Show nodes that reconnect with a backlog, and the newest finished ones.",
    ),
    DeferredCommand(
        "reset-key",
        "souverix.cli.commands.fleet.node_writes:reset_key",
        "Remove the pinned key of a node's agent.",
    ),
    DeferredCommand(
        "command",
        "souverix.cli.commands.fleet.commands:group",
        "Send commands to nodes, and see the results.",
    ),
    DeferredCommand(
        "rollout",
        "souverix.cli.commands.fleet.rollouts:group",
        "Bring a new version to many nodes, wave by wave.",
    ),
    DeferredCommand(
        "advice",
        "souverix.cli.commands.fleet.policies:advice",
        "Say whether it is safe to bring a policy to more nodes: SAFE, WAIT, UNSAFE or UNKNOWN, with the reasons.",
    ),
    DeferredCommand(
        "diff",
        "souverix.cli.commands.fleet_files:diff",
        "Show what `apply` would change, field by field.",
    ),
    DeferredCommand(
        "apply",
        "souverix.cli.commands.fleet_files:apply",
        "Make the fleet as the files in a directory say.",
    ),
    DeferredCommand(
        "export",
        "souverix.cli.commands.fleet_files:export",
        "Write the declared resources to files, one file each, which `apply` accepts without a change.",
    ),
    DeferredCommand(
        "drift",
        "souverix.cli.commands.fleet.drift:group",
        "Show how domains and nodes differ from their desired state.",
    ),
    DeferredCommand(
        "graph",
        "souverix.cli.commands.fleet.graph:group",
        "The fleet graph: domains, controllers, nodes, relays, and their relationships.",
    ),
    DeferredCommand(
        "conflicts",
        "souverix.cli.commands.federation.conflicts:group",
        "Concurrent writes of the same key.",
    ),
    DeferredCommand(
        "audit",
        "souverix.cli.commands.federation.audit:group",
        "Who did what, from where, and with which result.",
    ),
    DeferredCommand(
        "report", "souverix.cli.commands.federation.report:group", "Reports about the past."
    ),
    DeferredCommand(
        "federation",
        "souverix.cli.commands.federation.signing_keys:group",
        "The tree of domains and controllers, as the asked controller sees it.",
    ),
    DeferredCommand(
        "backup",
        "souverix.cli.commands.federation.backup:group",
        "Backups: all that a controller needs to start again on an empty host, in one file.",
    ),
    DeferredCommand(
        "bundle",
        "souverix.cli.commands.federation.bundle_inspection:group",
        "Sync by file: carry events to a controller without a link, and back.",
    ),
    DeferredCommand(
        "authority",
        "souverix.cli.commands.federation.authority:group",
        "Show and transfer the authority over a domain: its master-of-record declares the desired state.",
    ),
    DeferredCommand(
        "values",
        "souverix.cli.commands.fleet.blobs:values",
        "Blobs: package lists, bills of materials, attestations.",
    ),
    DeferredCommand(
        "artifact",
        "souverix.cli.commands.fleet.artifacts:group",
        "Artifacts: versions of components that nodes may run, and the proof of their origin.",
    ),
    DeferredCommand(
        "supply-policy",
        "souverix.cli.commands.fleet.artifacts:policy_group",
        "Supply policies: whose signatures a domain trusts for the software of its nodes, and which"
        " proofs it requires.",
    ),
    DeferredCommand(
        "payload",
        "souverix.cli.commands.fleet.payloads:group",
        "Payloads: the content of artifacts.",
    ),
    DeferredCommand(
        "who-runs",
        "souverix.cli.commands.fleet.components:who_runs",
        "List the nodes that run a component.",
    ),
    DeferredCommand(
        "sbom",
        "souverix.cli.commands.fleet.components:sbom_group",
        "SBOMs of nodes: the software on their hosts, as their agents found it (CycloneDX).",
    ),
    DeferredCommand(
        "access",
        "souverix.cli.commands.trust.access:group",
        "Permissions: grant and revoke roles, and check what they allow.",
    ),
    DeferredCommand(
        "attestation",
        "souverix.cli.commands.trust.attestation:group",
        short_help="Show and control what nodes prove about their software.",
    ),
    DeferredCommand(
        "enrollment", "souverix.cli.commands.trust.enrollment:group", "Enroll machines in a domain."
    ),
    DeferredCommand(
        "certificate",
        "souverix.cli.commands.trust.certificates:group",
        "Revoke certificates, and list revocations.",
    ),
    DeferredCommand(
        "pki", "souverix.cli.commands.trust.pki:group", "Create and show certificates."
    ),
    DeferredCommand(
        "root",
        "souverix.cli.commands.trust.root:group",
        "The root of signatures: rotate it, and distribute the chain of roots.",
    ),
    DeferredCommand(
        "console", "souverix.cli.commands.console:console", "Show the fleet in a browser."
    ),
    DeferredCommand(
        "config",
        "souverix.cli.commands.config:group",
        "Choose and change contexts: controllers, and your credentials for them.",
    ),
    DeferredCommand(
        "completion",
        "souverix.cli.commands.program_verbs:completion",
        "Print the completion script of a shell.",
    ),
    DeferredCommand(
        "version",
        "souverix.cli.commands.program_verbs:version",
        "Print the version of this program.",
    ),
)


class Program(DeferringGroup):
    """The program. Its verbs are listed in the order in which they were added."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Returns the names in the order in which the verbs were added."""
        return list(self.commands)


program = Program(
    PROGRAM,
    commands=VERBS,
    help="Operate a Souverix federation through one of its controllers, over gRPC.\n\n"
    "You can write the options below before or after the verb. Results go to stdout, notes and errors to"
    " stderr.\n\n"
    "A DURATION is a number with a unit (ms, s, m, h or d), such as 90s, 3.75h or 1h30m.\n\n"
    + EXAMPLES,
    epilog=EXIT_CODES,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    params=[*global_options(hidden=False), version_option],
)
