"""Combines the handwritten and generated pages, for the site and the Debian packages."""

import re
import shutil
from pathlib import Path

from tools.docs import (
    api,
    attention_kinds,
    commands,
    errors,
    log_lines,
    metrics,
    node_fields,
    settings,
    state_machines,
    waits,
)
from tools.docs.sources import DOCS

_REFERENCE_LINK = re.compile(r'generated\.md#[\w-]+ "([^"]+)"\)')


def reference_pages() -> dict[str, str]:
    """Generates the reference. Returns the text of each page, by its path below docs/.

    Raises `ValueError` if errors.toml or log-lines.toml does not match the code.
    """
    contract = api.compile_contract()
    pages = {
        **{f"api/{name}": text for name, text in api.pages(contract).items()},
        **{f"commands/{name}": text for name, text in commands.pages().items()},
        "attention-kinds.md": attention_kinds.page(contract),
        "errors.md": errors.page(),
        "log-lines.md": log_lines.page(),
        "metrics.md": metrics.page(),
        "node-fields.md": node_fields.page(),
        "settings.md": settings.page(),
        "state-machines.md": state_machines.page(state_machines.machines()),
        "waits.md": waits.page(),
    }
    return {f"reference/{name}": text for name, text in pages.items()}


def link_to_reference(text: str) -> str:
    """Returns a page's Markdown with direct links to the generated pages.

    Those pages do not exist in a clone, so written pages link to their index, and give the real target as the link
    title: `(generated.md#settings "settings.md#attention")` becomes `(settings.md#attention)`.
    """
    return _REFERENCE_LINK.sub(r"\1)", text)


def write_pages(directory: Path) -> None:
    """Writes all pages and their pictures into a new directory."""
    shutil.copytree(DOCS, directory, ignore=shutil.ignore_patterns("*.toml", "*.yml", "theme"))
    for path in directory.rglob("*.md"):
        path.write_text(link_to_reference(path.read_text()))
    for name, text in reference_pages().items():
        path = directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
