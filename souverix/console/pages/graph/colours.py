"""The graph's colourings. Each divides a vertex's nodes into shades, and every node has exactly one shade."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from souverix.console.display import MODES
from souverix.console.pages.graph.tree import Branch
from souverix.v1 import drift_pb2, node_pb2
from souverix.version_order import version_sort_key


class Shade(NamedTuple):
    """A legend entry. It has a symbol, so that colour is never the only indicator."""

    label: str
    symbol: str
    css_class: str


UNKNOWN = Shade("unknown", "?", "shade-unknown")

_MODES = {mode: Shade(style.label, style.symbol, style.css_class) for mode, style in MODES.items() if mode}

_LAST_KNOWN_MODES = {
    mode: Shade(f"was {shade.label}", shade.symbol, UNKNOWN.css_class) for mode, shade in _MODES.items()
}

_HEALTHS: dict[int, Shade] = {
    node_pb2.RUNTIME_HEALTH_OK: Shade("healthy", "✓", "shade-good"),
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

    #: All shades except `UNKNOWN`.
    shades: Iterable[Shade]
    count_known: Callable[[Branch], Mapping[Shade, int]]
    #: Whether a single node behind an unreachable controller shows its last known mode. Totals count it as unknown,
    #: because they have no age.
    shows_last_known_mode: bool = False

    @property
    def legend(self) -> list[Shade]:
        """The shades of all current states."""
        return [*self.shades, UNKNOWN]

    def count_nodes(self, branch: Branch) -> dict[Shade, int]:
        """Returns the non-zero counts of a branch's nodes, in the order of the legend."""
        if self.shows_last_known_mode and (modes := branch.vertex.node.last_known_modes):
            return {_LAST_KNOWN_MODES.get(modes[0].mode, UNKNOWN): 1}
        known = self.count_known(branch)
        counts = {shade: known.get(shade, 0) for shade in self.shades}
        counts[UNKNOWN] = branch.node_count - sum(counts.values())
        return {shade: count for shade, count in counts.items() if count > 0}

    def shade(self, node: Branch) -> Shade:
        """Returns the shade of a single node or relay."""
        return next(iter(self.count_nodes(node)), UNKNOWN)


def create_colouring(colour: str, root: Branch) -> Colouring:
    """Returns the colouring for one of `state.COLOURS`. The nodes of `root` determine which versions get a shade."""
    match colour:
        case "health":
            return _colour_by_enum("healths", "health", _HEALTHS)
        case "drift":
            return _colour_by_enum("drift_states", "state", _DRIFT_STATES)
        case "version":
            return _colour_by_version(root)
        case "rollout":
            return Colouring([*_ROLLOUT_FIELDS, _NOT_SELECTED], _count_rollout)
        case _:
            return _colour_by_enum("modes", "mode", _MODES)._replace(shows_last_known_mode=True)


def _colour_by_enum(list_field: str, enum_field: str, shades: Mapping[int, Shade]) -> Colouring:
    def count(branch: Branch) -> dict[Shade, int]:
        return {
            shades.get(getattr(entry, enum_field), UNKNOWN): entry.node_count
            for entry in getattr(branch.nodes, list_field)
        }

    return Colouring(shades.values(), count)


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
