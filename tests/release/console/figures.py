"""Recomputes the figures on console pages with independent API requests.

Where the API can list what a figure counts, the list is counted, and the API's own sums are not used.
"""

import json
import math
import pkgutil
from collections.abc import Sequence
from functools import cache, reduce
from importlib import import_module
from operator import attrgetter
from typing import Any
from urllib.parse import parse_qsl

from souverix import v1
from souverix.client import Client
from souverix.console.display import enum_label
from souverix.console.pages.node_timeline import DECLARED_ASPECTS, HISTORY_KINDS
from souverix.v1 import artifact_pb2, node_pb2

#: The messages and enums of the API.
MESSAGES = {
    name: value
    for module in pkgutil.iter_modules(v1.__path__, "souverix.v1.")
    if module.name.endswith("_pb2")
    for name, value in vars(import_module(module.name)).items()
}

#: The list methods that cannot be derived from the list's name.
_LISTS = {"tokens": "ListJoinTokens"}


class Figures:
    """Has one method per figure key and per list total. Each method takes the key's parameters."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._graph = cache(self._fetch_graph)
        self.nodes = cache(self._count_nodes)

    def expected(self, key: str) -> float:
        """Returns a count, or a share in percent. Raises `AttributeError` or `TypeError` for an unknown key."""
        name, _, query = key.partition("?")
        try:
            return float(getattr(self, name)(**dict(parse_qsl(query))))
        except IndexError, StopIteration:  # The counted resource is gone, so no value can match.
            return math.nan

    def _ask(self, method: str, **fields: Any) -> Any:
        request = MESSAGES[f"{method}Request"](**fields)
        is_paged = hasattr(request, "page_token")
        return self._client.fetch_all(request) if is_paged else self._client.call(request)

    def _rows(self, method: str, domain: str, **fields: Any) -> Sequence[Any]:
        reply = self._ask(method, domain=domain, include_subtree=True, **fields)
        return list(getattr(reply, reply.DESCRIPTOR.fields[0].name))

    def _count_nodes(self, domain: str, filter: str = "") -> int:
        return len(self._rows("ListNodes", domain, filter=filter))

    def share(self, domain: str, filter: str) -> float:
        return 100 * self.nodes(domain, filter) / max(self.nodes(domain), 1)

    def version(self, domain: str, version: str = "") -> int:
        nodes = self._rows("ListNodes", domain)
        return sum(node.actual_state.reported_version == version for node in nodes)

    def domain(self, domain: str, field: str) -> Any:
        reply = self._ask("GetDomain", name=f"domains/{domain}", view="DOMAIN_VIEW_SUMMARY")
        return attrgetter(field)(reply.domain)

    def headline(self, domain: str, subject: str) -> int:
        """Counts the nodes or sites that the overview's headline describes with `subject`."""
        unhealthy = "health = DEGRADED OR health = FAILED"
        filters = {"live": "mode = LIVE", "delayed": "mode = DELAYED", "healthy": "health = OK", "unhealthy": unhealthy}
        if subject in filters:
            return self.nodes(domain, filters[subject])
        healths = [
            (node.actual_state.runtime.health, node.HasField("last_known_time"))
            for node in self._rows("ListNodes", domain)
        ]
        was_healthy = healths.count((node_pb2.RUNTIME_HEALTH_OK, True))
        if subject == "last known healthy":
            return was_healthy
        if subject == "unknown":
            return len(healths) - was_healthy - self.nodes(domain, f"health = OK OR {unhealthy}")
        modes = {
            "autonomous": ["autonomous"],
            "between syncs": ["edge cached"],
            "catching up": ["returning", "replaying"],
            "awaiting a first sync": [""],
        }[subject]
        return sum(
            enum_label(row, "controller_mode") in modes
            for row in self._rows("ListDomains", domain)
            if row.authority.record.controller
            and row.HasField("unreachable_since_time")
            and self.site("domain") in row.path
        )

    def site(self, field: str) -> Any:
        return attrgetter(field)(self._ask("GetSite"))

    def sync_debt(self, node: str, field: str) -> Any:
        connectivity = self._ask("GetNode", name=f"nodes/{node}").node.connectivity
        return attrgetter(field)(connectivity.sync_debt)

    def drifted_objects(self, node: str) -> Any:
        return self._ask("GetNode", name=f"nodes/{node}").node.drift.drifting_object_count

    def lag(self, domain: str, start: str, end: str) -> Any:
        points = self._ask("GetDomainLag", domain=domain).points
        within = (point for point in points if int(start) <= point.start_time.seconds < int(end))
        return max(entry.waiting_events for entry in within)

    def rollout(self, name: str, field: str, wave: str = "") -> Any:
        rollout = self._ask("GetRollout", name=name).rollout
        if field == "budget":
            return rollout.budget
        return sum(
            count
            for wave_counts in ([rollout.waves[int(wave)]] if wave else rollout.waves)
            for state, count in wave_counts.ListFields()
            if state.name in field.split("+") or (field == "all" and "domains" not in state.name)
        )

    def rollout_progress(self, name: str, row: str, field: str = "", wave: str = "") -> Any:
        progress = self._ask("ExplainRollout", name=name).progress[int(row)]
        if not field:
            return progress.domain_count
        counts = progress.waves[int(wave)].ListFields()
        return sum(count for state, count in counts if field == "all" or state.name in field.split("+"))

    def package(self, domain: str, purl: str, field: str, version: str = "") -> Any:
        fields = {"purl": purl, "version_range": version, "include_unknown": True}
        affected_nodes = self._ask("FindAffectedNodes", domain=domain, include_subtree=True, **fields).nodes
        affected = sum(node.exposure == artifact_pb2.EXPOSURE_AFFECTED for node in affected_nodes)
        return {
            "affected": affected,
            "unknown": len(affected_nodes) - affected,
            "not_affected": self.nodes(domain) - len(affected_nodes),
            "nodes": self.nodes(domain),
        }[field]

    software = package

    def _vulnerabilities(self, domain: str, node: str, **fields: Any) -> Any:
        selected = node and f"id = {node}"
        return self._rows("ListVulnerabilities", domain, node_filter=selected, **fields)

    def vulnerabilities(self, domain: str, node: str = "", show: str = "") -> int:
        return len(self._vulnerabilities(domain, node, include_suppressed=bool(show)))

    def vulnerability_count(self, domain: str, field: str, node: str = "") -> int:
        vulnerabilities = self._vulnerabilities(domain, node, include_suppressed=True)
        if state := {"undecided": "UNKNOWN_VERSION", "suppressed": "SUPPRESSED"}.get(field):
            return sum(node.exposure == MESSAGES[f"EXPOSURE_{state}"] for node in vulnerabilities)
        severity = MESSAGES[f"VULNERABILITY_SEVERITY_{field.partition('_')[0].upper()}"]
        return sum(
            vulnerability.severity == severity for vulnerability in vulnerabilities if vulnerability.affected_nodes
        )

    def gap(self, domain: str, reason: str) -> Any:
        gaps = self._ask("ListVulnerabilities", domain=domain, include_subtree=True).coverage.gaps
        return next(gap.nodes for gap in gaps if gap.reason == reason)

    def vulnerable(self, domain: str, id: str, field: str) -> Any:
        if field in ("unknown_nodes", "suppressed_nodes"):
            listed = self._vulnerabilities(domain, "", include_suppressed=True)
            return next(getattr(vulnerability, field) for vulnerability in listed if vulnerability.id == id)
        fields = {"vulnerability": id, "include_unknown": True, "include_suppressed": True}
        exposures = [row.exposure for row in self._rows("FindVulnerableNodes", domain, **fields)]
        affected = exposures.count(artifact_pb2.EXPOSURE_AFFECTED)
        suppressed = exposures.count(artifact_pb2.EXPOSURE_SUPPRESSED)
        return {
            "affected_nodes": affected,
            "suppressed": suppressed,
            "unknown": len(exposures) - affected - suppressed,
            "not_affected": self.nodes(domain) - len(exposures),
            "nodes": self.nodes(domain),
        }[field]

    def command(self, name: str, field: str) -> Any:
        command = self._ask("GetCommand", name=name).command
        if field == "visible_target_count":
            return command.target_count - command.hidden_target_count
        return reduce(
            lambda part, step: part[int(step)] if step.isdigit() else getattr(part, step), field.split("."), command
        )

    def reconnect(self, node: str, field: str) -> Any:
        domain = self._ask("GetNode", name=f"nodes/{node}").node.domain
        last = self._ask("ListReconnects", domain=domain, node=node).reconnects[0]
        arrived = max(last.reports_applied, last.reports_staged)
        return arrived if field == "arrived" else getattr(last, field)

    def backlog(self, domain: str, field: str) -> Any:
        report = self._ask("ExplainOutage", name=f"domains/{domain}")
        return getattr(report.consequences.backlog, field)

    def _fetch_graph(self, domain: str, view: str) -> Any:
        query = dict(parse_qsl(view.removeprefix("?")))
        outline = {key: query.get(key, "").split() for key in ("expanded", "collapsed")}
        outline["revealed"] = query.get("selected", "").split()
        policy = query.get("boundary") if query.get("outline") == "policy" else None
        return self._ask(
            "GetGroupedGraph",
            domain=domain,
            include_subtree=True,
            outline=outline,
            failing_vertex=query.get("selected"),
            rollout=query.get("rollout"),
            match_filter=policy and f'policy_names:"{policy}"',
        )

    def graph(self, domain: str, view: str, vertex: str, field: str = "", shade: str = "", colour: str = "") -> Any:
        reply = self._graph(domain, view)
        match = next(other_vertex for other_vertex in reply.vertices if other_vertex.name == vertex)
        if field == "matching_node_count":
            return match.matching_node_count
        if match.HasField("group"):
            nodes = match.group
            total = self.nodes(domain, nodes.filter) if nodes.filter else nodes.node_count
        else:
            entry = next(entry for entry in reply.entries if entry.vertex == vertex)
            nodes = entry.domain.summary if entry.domain.id else entry.group.summary
            if field:
                return attrgetter(field)(entry if "." in field else nodes)
            total = self.nodes(entry.domain.id) if entry.domain.id else nodes.subtree_node_count
        if not shade:
            return total
        colour = colour or dict(parse_qsl(view.removeprefix("?"))).get("colour", "connectivity")
        counts = _count_shades(colour, nodes, match.rollout)
        if shade == "other versions":
            common = reply.entries[0].domain.summary.versions.values[:4]
            return sum(counts.values()) - sum(counts.get(entry.value, 0) for entry in common)
        if shade.startswith("was "):
            return _count_last_known(colour, nodes, total - sum(counts.values()))[shade]
        if shade in ("unknown", "not in this rollout"):
            return total - sum(counts.values()) - sum(_count_last_known(colour, nodes, 0).values())
        return counts.get(shade, 0)

    def edges(self, domain: str, view: str, start: str, end: str, type: str, state: str) -> int:
        return sum(
            count.edge_count
            for edge in self._graph(domain, view).edges
            if (getattr(edge, "from"), edge.to, edge.type) == (start, end, int(type))
            for count in edge.counts
            if count.state == int(state)
        )

    def impact(self, domain: str, view: str, type: str, field: str, of: str = "") -> int:
        return sum(
            getattr(impact, field)
            for impact in self._graph(domain, view).impacts
            if impact.edge_type == int(type) and of in ("", impact.vertex)
        )

    # The totals of lists.

    def total(self, **parameters: str) -> Any:
        name = parameters.pop("list")
        if special := getattr(self, name.replace(" ", "_"), None):
            return special(**parameters)
        return len(self._rows(_LISTS.get(name, "List" + name.title().replace("-", "")), **parameters))

    def attention(self, domain: str, state: str = "", kind: str = "") -> int:
        states = ("ATTENTION_STATE_ACKNOWLEDGED", "ATTENTION_STATE_SNOOZED") if state else ()
        kinds = [f"ATTENTION_KIND_{kind.upper().replace('-', '_').replace(' ', '_')}"] if kind else []
        return len(self._rows("ListAttentionItems", domain, states=states, kinds=kinds))

    def conflicts(self, domain: str, state: str = "") -> int:
        states = ["CONFLICT_STATE_RESOLVED" if state else "CONFLICT_STATE_OPEN"]
        return len(self._rows("ListConflicts", domain, states=states))

    def enrollments(self, domain: str, show: str = "") -> int:
        stages = [] if show else ["ENROLLMENT_STAGE_PENDING"]
        return len(self._rows("ListEnrollments", domain, stages=stages))

    def rollouts(self, domain: str) -> int:
        return len(self._rows("ListRollouts", domain, include_shares=True))

    def nodes_not_updated(self, name: str) -> int:
        return len(self._ask("ExplainRollout", name=name).nodes)

    def audit(self, domain: str, query: str = "") -> int:
        fields = {name.replace("who", "principal"): value for name, value in parse_qsl(query)}
        return len(self._rows("ListAuditEntries", domain, **fields))

    def domains(self, domain: str, below: str = "") -> int:
        return self.child_domains(domain) + 1 if below else len(self._rows("ListDomains", domain))

    def child_domains(self, domain: str) -> int:
        return sum(row.path[-2:-1] == [domain] for row in self._rows("ListDomains", domain))

    def sites(self, domain: str) -> int:
        below = (row for row in self._rows("ListDomains", domain) if row.id != domain)
        return sum(bool(domain.authority.record.controller) for domain in below)

    def outages(self, domain: str) -> int:
        return len(self._ask("ListOutages", name=f"domains/{domain}").outages)

    def decisions(self, domain: str, by: str = "") -> int:
        time = {"seconds": int(by)} if by else None
        return len(self._ask("ExplainOutage", name=f"domains/{domain}", time=time).decisions)

    def events(self, node: str) -> int:
        return len(self._ask("ListEvents", node=node, kinds=HISTORY_KINDS, aspects=DECLARED_ASPECTS).events)

    def deliveries(self, name: str, state: str = "") -> int:
        states = [f"DELIVERY_STATE_{state.upper()}"] if state else []
        return len(self._ask("ListDeliveries", name=name, states=states).deliveries)

    def groups(self, domain: str, by: str, filter: str = "") -> int:
        return len(self._rows("CountNodes", domain, group_by=by, filter=filter))

    def packages(self, node: str, name: str = "") -> int:
        blobs = self._ask("GetNode", name=f"nodes/{node}").node.inventory.blobs
        digest = next(blob.digest for blob in blobs if blob.name == "sbom")
        chunks = self._client.stream(node_pb2.DownloadBlobRequest(digest=digest))
        components = json.loads(b"".join(chunk.data for chunk in chunks))["components"]
        return sum(name in component["name"].lower() for component in components)

    def matches(self, q: str) -> int:
        names = {
            row.name
            for domain in self._ask("GetSite").visible_domains
            for method in ("ListDomains", "ListPolicies", "ListRollouts")
            for row in self._rows(method, domain)
            if q.lower() in row.id
        }
        return len(names)


def _count_shades(colour: str, nodes: Any, rollout: Any) -> dict[str, int]:
    """Returns the known node counts of a graph vertex, by their label in the legend."""
    if colour == "version":
        return {value.value: value.node_count for value in nodes.versions.values}
    if colour == "rollout":
        return {
            "updated": rollout.succeeded + rollout.unchanged,
            "in progress": rollout.draining + rollout.updating + rollout.soaking,
            "waiting": rollout.ready,
            "held back": rollout.deferred + rollout.blocked + rollout.unapplied + rollout.overridden,
            "failed": rollout.failed + rollout.stuck + rollout.silent,
        }
    entries, field = {
        "connectivity": (nodes.modes, "mode"),
        "health": (nodes.healths, "health"),
        "drift": (nodes.drift_states, "state"),
    }[colour]
    counts = {enum_label(entry, field).replace("ok", "healthy"): entry.node_count for entry in entries}
    for entry in nodes.last_known_drift_states if colour == "drift" else ():
        if (label := enum_label(entry, "state")) != "in spec":
            counts[label] -= entry.node_count
    return {label: count for label, count in counts.items() if count and label not in ("", "unknown")}


def _count_last_known(colour: str, nodes: Any, unknown_count: int) -> dict[str, int]:
    """Like `_count_shades`, for last known states. A node group has none for health, so all `unknown_count` qualify."""
    if colour == "connectivity":
        return {f"was {enum_label(entry, 'mode')}": entry.node_count for entry in nodes.last_known_modes}
    if colour == "drift":
        return {f"was {enum_label(entry, 'state')}": entry.node_count for entry in nodes.last_known_drift_states}
    if colour == "health":
        return {"was healthy": getattr(nodes, "last_known_healthy_node_count", unknown_count)}
    return {}


def agrees(text: str, expected: float) -> bool:
    """Returns whether a string shows this count, or this share at the displayed precision."""
    number = text.removesuffix(" %")
    if number == text:
        return text == f"{expected:,.0f}"
    return number == f"{expected:.{len(number.partition('.')[2])}f}"
