"""The layout shared by all pages: the menu, style sheets and scripts."""

from __future__ import annotations

from pathlib import Path

STATIC = Path(__file__).parent / "static"

#: The menu groups. Each maps a path, relative to the domain's URL, to a title.
MENU = (
    {"": "Overview", "/nodes": "Nodes", "/graph": "Graph", "/attention": "Attention"},
    {
        "/rollouts": "Rollouts",
        "/policies": "Policies",
        "/enrollments": "Enrollments",
        "/software": "Software",
        "/vulnerabilities": "Vulnerabilities",
    },
    {
        "/conflicts": "Conflicts",
        "/authority": "Authority",
        "/outages": "Outages",
        "/bundles": "Bundles",
    },
    {"/audit": "Audit log", "/role-bindings": "Access", "/more": "More"},
)

#: Style sheets by name. A page inlines "console" and the sheet named after its template, which avoids render-blocking
#: requests.
STYLES = {path.stem: path.read_text("utf-8") for path in sorted(STATIC.glob("*.css"))}

#: Script names. A page loads "console" and the script named after its template.
SCRIPTS = {path.stem for path in STATIC.glob("*.js")}


def menu_entry(path: str) -> str:
    """Returns the menu entry for a URL path, such as "/nodes" for both "/domains/a/nodes" and "/nodes/n1"."""
    parts = path.split("/")[1:]
    name = "".join(parts[2:3]) if parts[0] == "domains" else parts[0]
    name = {"bindings": "role-bindings", "jobs": "rollouts"}.get(name, name)
    return name and f"/{name}"
