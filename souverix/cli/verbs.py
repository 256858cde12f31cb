"""The verbs shared by all resource kinds, used as `VERB KIND [NAME]`.

Each kind's module registers its commands with these verbs, and is imported only when the kind is used.
"""

from difflib import get_close_matches
from importlib import import_module
from itertools import chain
from typing import Any

import click

# Imported lazily: needed only for completion.
lazy from click.shell_completion import CompletionItem

from souverix.cli.command_index import read_subcommands
from souverix.cli.kinds import KINDS, MODULES, SECTIONS
from souverix.cli.session import Verbs

#: High enough to match only typos. With difflib's default, "deployments" resembles "enrollments".
MIN_SIMILARITY = 0.75

#: A verb with more kinds than this lists them in sections.
MAX_UNGROUPED_KINDS = 20


class ResourceVerb(Verbs):
    """A verb with one subcommand per supported resource kind."""

    def __init__(self, name: str, **attributes: Any) -> None:
        super().__init__(name, subcommand_metavar="KIND [NAME]", options_metavar="", **attributes)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Returns the command for a singular or plural kind name, importing the kind's modules as needed."""
        forms = KINDS.get(cmd_name)
        for module in MODULES["/".join(forms)].split() if forms else ():
            import_module(f"souverix.cli.commands.{module}")
            for form in forms or ():
                if form in self.commands:
                    return self.commands[form]
        return None

    def reject_unknown_command(self, ctx: click.Context, word: str, suggestion: str) -> None:
        """Raises `click.UsageError` for a kind that does not exist, or that the verb does not apply to."""
        if word in KINDS:
            ctx.fail(f"`{self.name}` does not apply to {word!r}. {suggestion}")
        similar_kinds = get_close_matches(word, KINDS, cutoff=MIN_SIMILARITY)
        supported_kinds = [kind for kind in similar_kinds if self.get_command(ctx, kind)]
        if not suggestion and supported_kinds:
            suggestion = f"Did you mean {supported_kinds[0]!r}?"
        suggestion = suggestion or f"`{ctx.command_path} --help` lists the kinds."
        ctx.fail(f"No such kind {word!r}. {suggestion}")

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Returns all kinds that the verb applies to."""
        for kind in KINDS:
            self.get_command(ctx, kind)
        return super().list_commands(ctx)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Completes a kind or an option, without importing the modules of all kinds."""
        summaries = read_subcommands(str(self.name))
        kinds = [
            CompletionItem(kind, help=summary) for kind, summary in summaries.items() if kind.startswith(incomplete)
        ]
        return [*kinds, *click.Command.shell_complete(self, ctx, incomplete)]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the kinds, with the common ones first. A long list is divided into sections."""
        names = {KINDS[name][0]: name for name in self.list_commands(ctx)}
        sections = {
            heading: [names[kind] for kind in kinds.split() if kind in names] for heading, kinds in SECTIONS.items()
        }
        if len(names) <= MAX_UNGROUPED_KINDS:
            sections = {"Kinds": [*chain.from_iterable(sections.values())]}
        for heading, section in sections.items():
            if section:
                self.write_commands(formatter, heading, section, max(map(len, names.values())))


get = ResourceVerb(
    "get",
    help="Display one or many resources.\n\nKIND may be singular or plural. Results reflect the "
    "events that the controller has received so far, and lists show the age of the data. Use -w "
    "to watch for changes; a watch resumes automatically after a disconnect or "
    "failover.\n\n\b\nsouverixctl get nodes --domain region-a\nsouverixctl get node a1-gw-1 -o "
    "yaml\nsouverixctl get attention -w",
)
describe = ResourceVerb(
    "describe",
    help="Show details of a resource.\n\nThe output is human-readable. In scripts, use -o "
    "json.\n\n\b\nsouverixctl describe node a1-gw-1",
)
create = ResourceVerb(
    "create",
    help="Create a resource from options or from a file.\n\n"
    "\b\nsouverixctl create node a1-gw-1 --domain edge-zone-a1 --kind gateway\n"
    "souverixctl create policy global/sip --version sip=2.0 --wave 10%",
)
set_ = ResourceVerb(
    "set",
    help="Update fields of a resource.\n\n\b\nsouverixctl set desired-state a1-gw-1 --version "
    "sip=2.1.0\nsouverixctl set policy global/base --config sip:log.level=info",
)
edit = ResourceVerb("edit", help="Edit a resource in your editor.\n\n\b\nsouverixctl edit policy global/base")
delete = ResourceVerb(
    "delete",
    help="Delete a resource.\n\nNode and domain IDs cannot be reused.\n\n\b\nsouverixctl delete node "
    'a1-gw-1 --reason "scrapped"',
)
label = ResourceVerb(
    "label", help="Add, change or remove labels.\n\n\b\nsouverixctl label node a1-gw-1 site=harbour rack-"
)
wait = ResourceVerb(
    "wait",
    help="Wait until a resource meets a condition.\n\n"
    "\b\nsouverixctl wait node a1-gw-1 --for mode=LIVE\n"
    "souverixctl wait rollout global/sip --for state=COMPLETED --wait-timeout 2h",
)
ALL = (get, describe, create, set_, edit, delete, label, wait)
