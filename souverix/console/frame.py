"""The layout shared by all pages: the menu, style sheets and scripts."""

from pathlib import Path

STATIC = Path(__file__).parent / "static"

#: The menu groups. Each maps a path, relative to the domain's URL, to a title.
MENU = (
    {"": "Overview", "/nodes": "Nodes", "/attention": "Attention"},
    {
        "/rollouts": "Rollouts",
        "/policies": "Policies",
        "/commands": "Commands",
        "/enrollments": "Enrollments",
        "/software": "Software",
        "/vulnerabilities": "Vulnerabilities",
    },
    {"/conflicts": "Conflicts", "/outages": "Outages", "/bundles": "Bundles"},
    {"/audit": "Audit log", "/role-bindings": "Access", "/more": "More"},
)

#: The query parameters that the time picker keeps.
VIEW_PARAMETERS = (
    *("filter", "tab", "by", "state", "kind", "q"),
    *("selected", "expanded", "collapsed", "colour", "outline", "boundary"),
)

#: Style sheets by name. Pages inline them, which avoids render-blocking requests.
STYLES = {path.stem: path.read_text("utf-8") for path in sorted(STATIC.glob("*.css"))}

#: Script names.
SCRIPTS = {path.stem for path in STATIC.glob("*.js")}


def list_assets(template: str) -> tuple[str, ...]:
    """Returns the names of a page's style sheets and scripts. Not every name has both."""
    return ("console", template, "graph") if template == "domain" else ("console", template)


def menu_entry(path: str) -> str:
    """Returns the menu entry for a URL path, such as "/nodes" for both "/domains/a/nodes" and "/nodes/n1"."""
    parts = path.split("/")[1:]
    name = "".join(parts[2:3]) if parts[0] == "domains" else parts[0]
    name = {"bindings": "role-bindings", "jobs": "rollouts"}.get(name, name)
    return name and f"/{name}"
