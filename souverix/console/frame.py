"""What stands around each page: the menu, the styles and the scripts."""

from __future__ import annotations

from pathlib import Path

STATIC = Path(__file__).parent / "static"

#: The groups of the menu. An entry is an address below that of a domain, and its title.
MENU = (
    {"": "Overview", "/nodes": "Nodes", "/graph": "Graph", "/attention": "Attention"},
    {
        "/rollouts": "Rollouts",
        "/policies": "Policies",
        "/enrollments": "Enrollments",
        "/software": "Software",
        "/vulnerabilities": "Vulnerabilities",
    },
    {"/conflicts": "Conflicts", "/authority": "Who decides", "/outages": "While you were apart"},
    {"/audit": "Audit log", "/role-bindings": "Access", "/more": "More"},
)

#: Style sheets by name. A page contains "console" and the one with the name of its template: a browser that had to
#: ask for them would draw the page later.
STYLES = {path.stem: path.read_text("utf-8") for path in sorted(STATIC.glob("*.css"))}

#: Names of the scripts. A page gets them by the same rule.
SCRIPTS = {path.stem for path in STATIC.glob("*.js")}


def menu_entry(path: str) -> str:
    """Returns the entry of the menu that a page belongs to: "/nodes" for "/domains/a/nodes" and for "/nodes/n1"."""
    parts = path.split("/")[1:]
    name = "".join(parts[2:3]) if parts[0] == "domains" else parts[0]
    name = "role-bindings" if name == "bindings" else name
    return name and f"/{name}"
