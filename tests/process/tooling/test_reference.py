"""The generated reference is complete, and links in the documentation resolve."""

import dataclasses
import functools
import re
import subprocess
from pathlib import Path

import pytest

from controller.config.sections import ControllerConfig
from souverix.console.settings import ConsoleSettings
from souverix.node.settings import Settings
from tools.docs import api, state_machines
from tools.docs.pages import link_to_reference, reference_pages
from tools.docs.sources import DOCS, ROOT


@functools.cache
def generated_pages() -> dict[Path, str]:
    return {DOCS / name: text for name, text in reference_pages().items()}


@pytest.fixture
def reference() -> dict[Path, str]:
    """The generated pages, at their paths in the site."""
    return generated_pages()


def test_reference_matches_the_code_and_is_not_committed(reference: dict[Path, str]) -> None:
    text = "\n".join(reference.values())
    for file in api.compile_contract().files:
        for message in file.message_type:
            assert f"### {message.name}\n" in text
            assert all(f"| `{field.name}` = {field.number} |" in text for field in message.field)
        for service in file.service:
            assert all(f"| `{method.name}` | " in text for method in service.method)
    for machine in state_machines.machines():
        for (before, _), transition in machine.transitions.items():
            assert f"    {before.name} --> {transition.to.name}" in text
    for settings in (ControllerConfig, Settings, ConsoleSettings):
        for setting in dataclasses.fields(settings):
            assert re.search(rf"`\[*{setting.name}\]*`", reference[DOCS / "reference/settings.md"])
    assert "| **No side effects.** Returns a node." in text
    assert "| **Required.** The target nodes. |" in text
    assert "| **Output only.** ID of the node." in text
    assert "| all waves have passed | TAIL |" in text
    assert "### souverixctl rollout undo\n" in text
    assert "| `souverix.log.age` | gauge |" in text
    assert "| `serving` | `address` |" in text
    assert not [page for page in reference if page.exists()]


def anchor_of(heading: str) -> str:
    """Returns a heading's anchor, as Markdown renderers generate it."""
    plain = re.sub(r"[`*]|\[([^\]]*)\]\([^)]*\)", r"\1", heading.strip().lower())
    return re.sub(r"[^\w\- ]", "", plain).replace(" ", "-")


def anchors_in(text: str) -> set[str]:
    text = re.sub(r"```.*?```", "", text, flags=re.DOTALL)
    return set(map(anchor_of, re.findall(r"^#+ (.*)$", text, re.MULTILINE)))


def links_in(text: str) -> list[str]:
    """Returns the targets of all internal links."""
    text = re.sub(r"```.*?```|`[^`\n]*`", "", text, flags=re.DOTALL)
    inline = re.findall(r'(?<!\\)\]\((?!https?:)([^)\s]+)(?: "[^"]*")?\)', text)
    return inline + re.findall(r"^\[[^\]]+\]: (?!https?:)(\S+)", text, re.MULTILINE)


@pytest.fixture(scope="module")
def clone() -> set[Path]:
    """The files and directories of a fresh clone, including new files that are not committed yet."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    files = {ROOT / name for name in names if (ROOT / name).exists()}
    return files | {directory for file in files for directory in file.parents}


def dead_links(pages: dict[Path, str], other_paths: set[Path]) -> list[str]:
    anchors = {page: anchors_in(text) for page, text in pages.items()}
    dead = []
    for page, text in pages.items():
        for link in links_in(text):
            path, _, anchor = link.partition("#")
            target = (page.parent / path).resolve() if path else page
            exists = target in pages or target in other_paths
            if not exists or (anchor and anchor not in anchors.get(target, ())):
                dead.append(f"{page.relative_to(ROOT)}: {link}")
    return dead


def test_fresh_clone_has_no_broken_links(clone: set[Path]) -> None:
    pages = {path: path.read_text() for path in clone if path.suffix == ".md"}
    assert not dead_links(pages, clone)


def test_site_has_no_broken_links(clone: set[Path], reference: dict[Path, str]) -> None:
    site = {path for path in clone if path.is_relative_to(DOCS)}
    pages = {path: link_to_reference(path.read_text()) for path in site if path.suffix == ".md"}
    assert "](reference/settings.md)" in pages[DOCS / "README.md"]
    assert not dead_links(pages | reference, site)
