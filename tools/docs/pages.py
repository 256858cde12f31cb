"""Puts the written and the generated pages together, for the site and for the Debian packages."""

from __future__ import annotations

import shutil
from pathlib import Path

from tools.docs import api, commands, errors, log_lines, metrics, settings, state_machines
from tools.docs.sources import DOCS


def reference_pages() -> dict[str, str]:
    """Generates the reference. Returns the text of each page, by its path below docs/.

    Raises `ValueError` if errors.toml or log-lines.toml does not match the code.
    """
    pages = {
        **{f"api/{name}": text for name, text in api.pages(api.compile_contract()).items()},
        **{f"commands/{name}": text for name, text in commands.pages().items()},
        "errors.md": errors.page(),
        "log-lines.md": log_lines.page(),
        "metrics.md": metrics.page(),
        "settings.md": settings.page(),
        "state-machines.md": state_machines.page(state_machines.machines()),
    }
    return {f"reference/{name}": text for name, text in pages.items()}


def write_pages(directory: Path) -> None:
    """Writes all pages and their pictures into a new directory."""
    shutil.copytree(DOCS, directory, ignore=shutil.ignore_patterns("*.toml", "*.yml", "theme"))
    for name, text in reference_pages().items():
        path = directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
