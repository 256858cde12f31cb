"""Finds the members of clusters. A domain that is a member brings all nodes in and below it, and its own members."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cache

import numpy as np

from controller.auth.authorizer import DomainVisibility
from controller.fleet.edges import declaring_domain
from controller.fleet.twin.domain import is_known_domain
from controller.fleet.vertices import NODES, parse_vertex_id
from controller.readmodel.columns import NodeColumns
from controller.readmodel.filter import Mask
from controller.replica.replica import Replica

#: Members that are looked up before other tasks may run. This takes a few milliseconds.
MEMBERS_PER_SLICE = 512


@dataclass(slots=True)
class Members:
    """The members of some clusters."""

    #: The columns of the present, and in them the rows of the nodes that are members themselves.
    present: NodeColumns
    rows: list[int] = field(default_factory=list)
    #: The domains of which all nodes are members.
    whole: set[str] = field(default_factory=set)
    #: All domains in which members live.
    domains: set[str] = field(default_factory=set)

    def mask(self, columns: NodeColumns) -> Mask:
        """Returns their rows in the columns of the present, or of a past time."""
        mask = columns.in_domains(self.whole)
        if columns is self.present:
            mask[self.rows] = True
        else:
            mask |= np.isin(
                columns.ids.column(np.arange(len(columns))),
                self.present.ids.column(np.array(self.rows, np.int64)),
            )
        return mask & columns.in_domains(self.domains)


async def members_of(replica: Replica, clusters: Iterable[str], sees: DomainVisibility) -> Members:
    """Returns the present members of some domains. Edges and nodes that the caller does not see are left out."""
    columns, edges, sees = replica.nodes.columns, replica.nodes.graph.edges(), cache(sees)
    members, waiting = Members(columns), list(clusters)
    while waiting:
        for number, edge in enumerate(edges.memberships(waiting.pop()), 1):
            if number % MEMBERS_PER_SLICE == 0:
                await asyncio.sleep(0)
            if not sees(declaring_domain(edge)):
                continue
            member = parse_vertex_id(edge.start)
            if edge.start.startswith(f"{NODES}/"):
                if (row := columns.ids.row_of(member)) is not None:
                    members.rows.append(row)
            elif sees(member) and is_known_domain(replica.state, member):
                added = set(replica.nodes.tree.subtree(member)) - members.whole
                members.whole |= added
                waiting += added
    codes = np.unique(columns.column("domain", np.array(members.rows, np.int64)))
    homes = (columns.values["domain"].values[code] for code in codes)
    members.domains = members.whole.union(filter(sees, homes))
    return members
