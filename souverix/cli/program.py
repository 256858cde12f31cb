"""The root command. Subcommands, and with them gRPC, protobuf and rich, are imported on demand.

Keep this module's imports light, because every invocation loads them.
"""

from importlib.util import resolve_name

# Imported lazily because they are slow to load.
lazy from importlib import metadata

import click

from souverix.cli.exit_codes import ExitCode
from souverix.cli.global_options import Format, get_global_settings, global_options
from souverix.cli.groups import Group
from souverix.settings.commands import DeferredCommand
lazy from souverix.cli.output.output import Output

PROGRAM = "souverixctl"

#: The commands by help section, each with its import path relative to `souverix.cli` and its summary.
SECTIONS = {
    "Resource commands (VERB KIND [NAME]; `souverixctl get --help` lists the kinds)": {
        "get": ("verbs:get", "Display one or many resources."),
        "describe": ("verbs:describe", "Show details of a resource."),
        "create": ("verbs:create", "Create a resource from options or from a file."),
        "set": ("verbs:set_", "Update fields of a resource."),
        "edit": ("verbs:edit", "Edit a resource in your editor."),
        "delete": ("verbs:delete", "Delete a resource."),
        "label": ("verbs:label", "Add, change or remove labels."),
        "wait": ("verbs:wait", "Wait until a resource meets a condition."),
    },
    "Declarative configuration": {
        "export": ("commands.fleet_files:export", "Export resources to files for use with `apply`."),
        "diff": ("commands.fleet_files:diff", "Show what `apply` would change, field by field."),
        "apply": ("commands.fleet_files:apply", "Make the fleet match the files in a directory."),
    },
    "Operations": {
        "rollout": ("commands.fleet.rollouts:group", "Monitor, approve, pause, promote and undo rollouts."),
        "command": ("commands.fleet.commands:group", "Send commands to nodes."),
        "logs": ("commands.tunnels.verbs:logs", "Print a node's logs."),
        "port-forward": ("commands.tunnels.verbs:port_forward", "Forward a local port to a port on a node."),
        "federation": (
            "commands.federation.signing_keys:group",
            "Inspect the federation and manage its authority and signing keys.",
        ),
        "bundle": ("commands.federation.bundle_inspection:group", "Sync air-gapped controllers using bundle files."),
        "backup": ("commands.federation.backup:group", "Create and verify controller backups."),
    },
    "Security": {
        "auth": ("commands.trust.access:group", "Sign in, and inspect your identity and permissions."),
        "pki": ("commands.trust.pki:group", "Issue and revoke certificates, and approve machines."),
        "audit": ("commands.federation.audit:group", "Export and verify the audit log."),
    },
    "Settings and troubleshooting": {
        "config": ("commands.config:group", "Manage contexts (controller addresses and credentials)."),
        "console": (".console.verbs:console", "Start a local web console."),
        "doctor": ("commands.diagnosis:doctor", "Diagnose problems connecting to a controller."),
        "support-bundle": (
            "commands.diagnosis:support_bundle",
            "Collect diagnostics into an archive, with secrets redacted.",
        ),
        "completion": ("commands.shell_completion:completion", "Print a shell completion script."),
    },
}

ABOUT = """Operate a Souverix federation through one of its controllers.

\b
export SOUVERIX_SERVER=127.0.0.1:7400
souverixctl get overview                    # fleet summary by domain
souverixctl get attention                   # problems, most urgent first
souverixctl get nodes -l site=harbour -w    # watch nodes by label
souverixctl describe node a1-gw-1
souverixctl set desired-state a1-gw-1 --version sip=2.1.0
souverixctl wait node a1-gw-1 --for version.sip=2.1.0
souverixctl set policy global/sip --version sip=2.1.0 --wave 10%
souverixctl federation status

Use --help on any command for examples. The options below may appear before or after the command. Results go to
stdout, notes and errors to stderr. A DURATION is a number with a unit (ms, s, m, h or d), such as 90s or 1h30m.
"""


class Program(Group):
    """The root command group."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Returns the command names in help order."""
        return list(self.commands)

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Writes the help, with the commands first."""
        summary, _, examples = ABOUT.partition("\n\n")
        self.format_usage(ctx, formatter)
        formatter.write_paragraph()
        formatter.write_text(summary)
        for heading, names in SECTIONS.items():
            self.write_commands(formatter, heading, names, max(map(len, self.commands)))
        with formatter.section("Examples"):
            formatter.write_text(examples)
        click.Command.format_options(self, ctx, formatter)
        self.format_epilog(ctx, formatter)


def _print_version(context: click.Context, option: click.Parameter, is_given: bool) -> None:
    if not is_given or context.resilient_parsing:
        return
    version, grpc = (metadata.version(name) for name in ("souverix-control-plane", "grpcio"))
    output = Output(Format(get_global_settings(context).get("output", Format.TABLE)))
    if output.is_table:
        click.echo(f"{PROGRAM} {version} (gRPC {grpc})")
    else:
        output.document({"souverixctl": version, "grpc": grpc})
    context.exit()


version_option = click.Option(
    ["--version"],
    is_flag=True,
    expose_value=False,
    callback=_print_version,
    help="Print the souverixctl version. Use `federation status` for the controller version.",
)

program = Program(
    PROGRAM,
    commands=[
        DeferredCommand(name, resolve_name(f".{place}", "souverix.cli"), summary)
        for commands in SECTIONS.values()
        for name, (place, summary) in commands.items()
    ],
    help=ABOUT,
    epilog="\b\nExit codes:\n" + "\n".join(f"  {code:<3}  {code.meaning}" for code in ExitCode),
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    params=[*global_options(hidden=False), version_option],
)
