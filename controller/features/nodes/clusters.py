"""Resolves cluster membership. A member domain contributes all nodes in its subtree and, recursively, its own
members.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cache

import numpy as np

from controller.auth.authorizer import DomainVisibility
from controller.fleet.graph.edges import declaring_domain
from controller.fleet.graph.vertices import NODES, parse_vertex_id
from controller.fleet.twin.domain import is_known_domain
from controller.readmodel.columns import NodeColumns
from controller.readmodel.filter import Mask
from controller.replica.replica import Replica

#: Number of members to look up before yielding to the event loop (a few milliseconds of work).
MEMBERS_PER_SLICE = 512


@dataclass(slots=True)
class ClusterMembers:
    """The combined members of one or more clusters."""

    #: The current node columns, and the rows of the nodes that are direct members.
    current_columns: NodeColumns
    rows: list[int] = field(default_factory=list)
    #: The domains whose nodes are all members.
    member_domains: set[str] = field(default_factory=set)
    #: All domains that contain members.
    domains: set[str] = field(default_factory=set)

    def mask(self, columns: NodeColumns) -> Mask:
        """Returns a mask of the member rows in `columns`, which may be current or historical."""
        mask = columns.in_domains(self.member_domains)
        if columns is self.current_columns:
            mask[self.rows] = True
        else:
            mask |= np.isin(
                columns.ids.column(np.arange(len(columns))),
                self.current_columns.ids.column(np.array(self.rows, np.int64)),
            )
        return mask & columns.in_domains(self.domains)


async def find_cluster_members(
    replica: Replica, clusters: Iterable[str], is_visible: DomainVisibility
) -> ClusterMembers:
    """Returns the current members of `clusters`, omitting edges and nodes that are not visible to the caller."""
    columns, edges, is_visible = replica.nodes.columns, replica.nodes.graph.edges(), cache(is_visible)
    members, pending_domains = ClusterMembers(columns), list(clusters)
    while pending_domains:
        for count, edge in enumerate(edges.memberships(pending_domains.pop()), 1):
            if count % MEMBERS_PER_SLICE == 0:
                await asyncio.sleep(0)
            if not is_visible(declaring_domain(edge)):
                continue
            member = parse_vertex_id(edge.start)
            if edge.start.startswith(f"{NODES}/"):
                if (row := columns.ids.find_row(member)) is not None:
                    members.rows.append(row)
            elif is_visible(member) and is_known_domain(replica.state, member):
                new_domains = set(replica.nodes.tree.subtree(member)) - members.member_domains
                members.member_domains |= new_domains
                pending_domains += new_domains
    codes = np.unique(columns.column("domain", np.array(members.rows, np.int64)))
    node_domains = (columns.values["domain"].values[code] for code in codes)
    members.domains = members.member_domains.union(filter(is_visible, node_domains))
    return members
