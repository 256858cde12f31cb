"""The state of a graph view. All of it is in the URL, so a view can be shared and survives live updates."""

from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import quote, unquote, urlencode

#: The values of the `colour` parameter. The first is the default.
COLOURS = ("connectivity", "health", "drift", "version", "rollout")

#: The values of the `outline` parameter, and their labels.
OUTLINES = {"": "None", "policy": "Policy", "trust": "Trust domain"}

#: The number of expanded, and of collapsed, vertices in a URL. The oldest one returns to its default.
MAX_TOGGLES = 16

#: The limit on the encoded query. Every link in the graph repeats the query, which multiplies the page size.
MAX_QUERY_BYTES = 4000


@dataclass(frozen=True)
class GraphState:
    """A page's query parameters, as they apply to the graph. Unknown values are treated as unset."""

    query: Mapping[str, str]

    @classmethod
    def from_query(cls, query: Mapping[str, str]) -> GraphState:
        """Returns the state for a request, without the parameters that do not fit in `MAX_QUERY_BYTES`."""
        kept, free_bytes = {}, MAX_QUERY_BYTES
        for key, value in query.items():
            if (size := len("&" + urlencode({key: value}, safe="/"))) <= free_bytes:
                kept[key] = value
                free_bytes -= size
        return cls(kept)

    @property
    def selected(self) -> str:
        """The name of the vertex whose details are shown."""
        return self.query.get("selected", "")

    @property
    def colour(self) -> str:
        """One of `COLOURS`."""
        colour = self.query.get("colour", "")
        return colour if colour in COLOURS else COLOURS[0]

    @property
    def rollout(self) -> str:
        """The name of the rollout whose progress colours the graph."""
        return self.query.get("rollout", "") if self.colour == "rollout" else ""

    @property
    def outline(self) -> str:
        """The kind of boundary to outline, which is a key of `OUTLINES`."""
        outline = self.query.get("outline", "")
        return outline if outline in OUTLINES else ""

    @property
    def boundary(self) -> str:
        """The resource name of the outlined policy, or the ID of the outlined trust domain."""
        return self.query.get("boundary", "") if self.outline else ""

    @property
    def is_customized(self) -> bool:
        """Whether the user has chosen a colouring or an outline."""
        return bool(self.query.get("colour") or self.outline)

    @property
    def expanded(self) -> list[str]:
        """The names of the vertices that the user has expanded."""
        return self._list_names("expanded")

    @property
    def collapsed(self) -> list[str]:
        """The names of the vertices that the user has collapsed."""
        return self._list_names("collapsed")

    def with_default(self, parameter: str, value: str) -> GraphState:
        """Returns this state with a parameter set, unless it already has a value."""
        return self if self.query.get(parameter) else GraphState({**self.query, parameter: value})

    def url(self, **changes: str) -> str:
        """Returns this view's URL with changed parameters. It omits `at`, which `apply_point_in_time` adds later."""
        parameters = {**self.query, **changes, "at": ""}
        return "?" + urlencode({key: value for key, value in parameters.items() if value}, safe="/")

    def toggle_url(self, vertex: str, *, is_expanded: bool) -> str:
        """Returns the URL that collapses an expanded vertex, or expands a collapsed one."""
        expanded = [name for name in self.expanded if name != vertex]
        collapsed = [name for name in self.collapsed if name != vertex]
        if not is_expanded:
            expanded.append(vertex)
        elif vertex.startswith("domains/"):  # Groups return to their default instead.
            collapsed.append(vertex)
        return self.url(expanded=_join(expanded), collapsed=_join(collapsed))

    def _list_names(self, parameter: str) -> list[str]:
        return [unquote(name) for name in self.query.get(parameter, "").split()[-MAX_TOGGLES:]]


def _join(names: list[str]) -> str:
    # A node group's name ends with its component type, which can contain spaces.
    return " ".join(quote(name) for name in names)
