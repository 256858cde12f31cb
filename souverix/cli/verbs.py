"""The groups of verbs that several kinds of resources share: `get`, `describe`, `watch`, `create` and so on.

The module of each kind of resource adds its verbs to them. It is loaded when one of its verbs is used.
"""

from __future__ import annotations

from importlib import import_module

import click

from souverix.cli.session import Verbs

#: The modules with the verbs for a word, such as `get nodes`. Of several modules, the first one has most of the verbs.
MODULES = {
    "nodes": ["fleet.nodes"],
    "node": ["fleet.nodes", "fleet.node_writes"],
    "desired-state": ["fleet.node_writes"],
    "observations": ["fleet.node"],
    "domains": ["federation.domains"],
    "domain": ["federation.domains"],
    "authority": ["federation.authority"],
    "peers": ["federation.peers"],
    "streams": ["federation.peers"],
    "audit": ["federation.audit"],
    "commands": ["fleet.commands"],
    "command": ["fleet.commands"],
    "conflicts": ["federation.conflicts"],
    "conflict": ["federation.conflicts"],
    "policies": ["fleet.policies"],
    "policy": ["fleet.policies"],
    "relationships": ["fleet.relationships"],
    "relationship": ["fleet.relationships"],
    "rollouts": ["fleet.rollouts"],
    "rollout": ["fleet.rollouts"],
}
ALL_MODULES = list(dict.fromkeys(module for modules in MODULES.values() for module in modules))


class ResourceVerbs(Verbs):
    """A group with a verb for each kind of resource."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Returns the verb for this word. Loads modules until one has added it."""
        for module in MODULES.get(cmd_name, ALL_MODULES):
            if cmd_name not in self.commands:
                import_module(f"souverix.cli.commands.{module}")
        return super().get_command(ctx, cmd_name)

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Returns all words."""
        for module in ALL_MODULES:
            import_module(f"souverix.cli.commands.{module}")
        return super().list_commands(ctx)


get = ResourceVerbs(
    "get",
    help="Show one resource, or a list.\n\n"
    "A controller answers from the events that it has received. Lists show how old this state is.\n\n"
    "\b\nsouverixctl get nodes --domain region-a --subtree\nsouverixctl get node a1-gw-1 -o yaml",
)
describe = ResourceVerbs(
    "describe",
    help="Show everything known about one resource, for people. For programs, use get … -o json.\n\n"
    "\b\nsouverixctl describe node a1-gw-1",
)
watch = ResourceVerbs(
    "watch",
    help="Show the present state, then every change, until interrupted.\n\n"
    "With -o json, each change is one line. A watch continues if its stream breaks or another replica takes"
    " over.\n\n\b\nsouverixctl watch nodes --domain edge-zone-a1 -o json",
)
create = ResourceVerbs(
    "create",
    help="Create a domain, a node, a policy or a relationship.\n\n"
    "\b\nsouverixctl create node a1-gw-1 --domain edge-zone-a1 --kind gateway",
)
set_ = ResourceVerbs(
    "set",
    help="Change a node, a domain, a policy or a relationship, or the desired state of a node.\n\n"
    "\b\nsouverixctl set desired-state a1-gw-1 --version 2.1.0",
)
delete = ResourceVerbs(
    "delete",
    help="Delete a node, a domain, a policy or a relationship. Ids of nodes and domains cannot be used again.\n\n"
    '\b\nsouverixctl delete node a1-gw-1 --reason "scrapped"',
)
move = ResourceVerbs(
    "move",
    help="Move a node to another domain.\n\n\b\nsouverixctl move node a1-gw-1 --to edge-zone-a2",
)
