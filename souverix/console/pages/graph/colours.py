"""The graph's colourings. Each divides a vertex's nodes into shades, and every node has exactly one shade."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from markupsafe import Markup

from souverix.console.display import MODES
from souverix.console.pages.charts import LAST_KNOWN, draw_share_bar
from souverix.console.pages.graph.tree import Branch
from souverix.v1 import domain_pb2, drift_pb2, graph_pb2, node_pb2
from souverix.version_order import version_sort_key


class Shade(NamedTuple):
    """A legend entry. It has a symbol, so that colour is never the only indicator."""

    label: str
    symbol: str
    css_class: str

    @property
    def last_known(self) -> Shade:
        """The shade of nodes that had this shade at their last report. It keeps the colour, but is muted and marked."""
        return Shade(f"was {self.label}", self.symbol, f"{self.css_class} {LAST_KNOWN}")


UNKNOWN = Shade("unknown", "?", "shade-unknown")

_MODES = {mode: Shade(style.label, style.symbol, style.css_class) for mode, style in MODES.items() if mode}

_HEALTHY = Shade("healthy", "✓", "shade-good")

_HEALTHS: dict[int, Shade] = {
    node_pb2.RUNTIME_HEALTH_OK: _HEALTHY,
    node_pb2.RUNTIME_HEALTH_DEGRADED: Shade("degraded", "▲", "shade-warn"),
    node_pb2.RUNTIME_HEALTH_FAILED: Shade("failed", "✕", "shade-bad"),
}

_DRIFT_STATES: dict[int, Shade] = {
    drift_pb2.DRIFT_STATE_IN_SPEC: Shade("in spec", "✓", "shade-good"),
    drift_pb2.DRIFT_STATE_OUT_OF_DATE: Shade("out of date", "○", "shade-a"),
    drift_pb2.DRIFT_STATE_DRIFTING: Shade("drifting", "▲", "shade-warn"),
}

#: The fields of `RolloutWaveCounts` in each shade.
_ROLLOUT_FIELDS = {
    Shade("updated", "✓", "shade-good"): ("succeeded", "unchanged"),
    Shade("in progress", "↻", "shade-b"): ("draining", "updating", "soaking"),
    Shade("waiting", "○", "shade-a"): ("ready",),
    Shade("held back", "▲", "shade-warn"): ("deferred", "blocked", "unapplied", "overridden"),
    Shade("failed", "✕", "shade-bad"): ("failed", "stuck", "silent"),
}
_NOT_SELECTED = Shade("not in this rollout", "□", "shade-none")

#: The symbols of the most frequent versions.
_VERSION_SYMBOLS = "ABCD"
_OTHER_VERSIONS = Shade("other versions", "+", "shade-other")


class Colouring(NamedTuple):
    """A way to colour nodes."""

    #: The shades of all current states, except `UNKNOWN`.
    shades: Iterable[Shade]
    #: Counts nodes by these shades, and by their last known variants.
    count_known: Callable[[Branch], Mapping[Shade, int]]

    @property
    def legend(self) -> list[Shade]:
        """The shades of all current states."""
        return [*self.shades, UNKNOWN]

    def count_nodes(self, branch: Branch) -> dict[Shade, int]:
        """Returns the non-zero counts of a branch's nodes: current states, last known states, and then the rest."""
        return _arrange(self.count_known(branch), self.shades, branch.node_count)

    def shade(self, node: Branch) -> Shade:
        """Returns the shade of a single node or relay."""
        return next(iter(self.count_nodes(node)), UNKNOWN)


def create_colouring(colour: str, root: Branch) -> Colouring:
    """Returns the colouring for one of `state.COLOURS`. The nodes of `root` determine which versions get a shade."""
    match colour:
        case "health":
            return Colouring(_HEALTHS.values(), _count_healths)
        case "drift":
            return Colouring(_DRIFT_STATES.values(), _count_drift_states)
        case "version":
            return _colour_by_version(root)
        case "rollout":
            return Colouring([*_ROLLOUT_FIELDS, _NOT_SELECTED], _count_rollout)
        case _:
            return Colouring(_MODES.values(), lambda branch: _count_modes(branch.nodes))


def draw_shades(counts: Mapping[Shade, int]) -> Markup:
    """Draws a stacked bar of node counts."""
    return draw_share_bar([(shade.css_class, shade.label, count) for shade, count in counts.items()])


def draw_mode_bar(summary: domain_pb2.DomainSummary) -> Markup:
    """Draws a stacked bar of a domain's nodes by their current or last known connectivity."""
    return draw_shades(_arrange(_count_modes(summary), _MODES.values(), summary.subtree_node_count))


def _arrange(known: Mapping[Shade, int], shades: Iterable[Shade], node_count: int) -> dict[Shade, int]:
    order = [*shades, *(shade.last_known for shade in shades)]
    counts = {shade: known.get(shade, 0) for shade in order}
    counts[UNKNOWN] = node_count - sum(counts.values())
    return {shade: count for shade, count in counts.items() if count > 0}


def _count_by_enum(entries: Iterable[Any], field: str, shades: Mapping[int, Shade]) -> dict[Shade, int]:
    return {shades[value]: entry.node_count for entry in entries if (value := getattr(entry, field)) in shades}


def _count_modes(nodes: domain_pb2.DomainSummary | graph_pb2.GroupedNodes) -> dict[Shade, int]:
    last_known = _count_by_enum(nodes.last_known_modes, "mode", _MODES)
    return _count_by_enum(nodes.modes, "mode", _MODES) | {
        shade.last_known: count for shade, count in last_known.items()
    }


def _count_healths(branch: Branch) -> dict[Shade, int]:
    counts = _count_by_enum(branch.nodes.healths, "health", _HEALTHS)
    if isinstance(branch.nodes, domain_pb2.DomainSummary):
        return counts | {_HEALTHY.last_known: branch.nodes.last_known_healthy_node_count}
    # Only a domain counts its last known healthy nodes. If it has no others of unknown health, neither have its parts.
    domain = branch.parent
    while domain and domain.kind != "domain":
        domain = domain.parent
    if domain and sum(_count_healths(domain).values()) == domain.node_count:
        counts[_HEALTHY.last_known] = branch.node_count - sum(counts.values())
    return counts


def _count_drift_states(branch: Branch) -> dict[Shade, int]:
    counts = _count_by_enum(branch.nodes.drift_states, "state", _DRIFT_STATES)
    for shade, count in _count_by_enum(branch.nodes.last_known_drift_states, "state", _DRIFT_STATES).items():
        counts[shade.last_known] = count
        if shade != _DRIFT_STATES[drift_pb2.DRIFT_STATE_IN_SPEC]:  # That one is among the unknown `drift_states`.
            counts[shade] -= count
    return counts


def _colour_by_version(root: Branch) -> Colouring:
    most_common = root.nodes.versions.values[: len(_VERSION_SYMBOLS)]
    # Sort by version, so that two versions do not swap colours halfway through a rollout.
    versions = sorted((entry.value for entry in most_common), key=version_sort_key)
    shades = {
        version: Shade(version, symbol, f"shade-{symbol.lower()}")
        for version, symbol in zip(versions, _VERSION_SYMBOLS, strict=False)
    }

    def count(branch: Branch) -> dict[Shade, int]:
        counts = {_OTHER_VERSIONS: branch.nodes.versions.other_node_count}
        for entry in branch.nodes.versions.values:
            shade = shades.get(entry.value, _OTHER_VERSIONS)
            counts[shade] = counts.get(shade, 0) + entry.node_count
        return counts

    return Colouring([*shades.values(), _OTHER_VERSIONS], count)


def _count_rollout(branch: Branch) -> dict[Shade, int]:
    if not branch.vertex.HasField("rollout"):
        return {}
    counts = {
        shade: sum(getattr(branch.vertex.rollout, field) for field in fields)
        for shade, fields in _ROLLOUT_FIELDS.items()
    }
    return counts | {_NOT_SELECTED: max(0, branch.node_count - sum(counts.values()))}
