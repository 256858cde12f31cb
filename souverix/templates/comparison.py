"""A subprocess that predicts whether configuration changes restart or reload a release that has templates.

Usage: `python -m souverix.templates.comparison ARCHIVE`. The archive and the templates are untrusted, so the process
confines itself before it reads them.

Standard input is a JSON list of changes, each with the `old` and `new` configuration, the `paths` that are rendered
now, whether it `rewrites_files` regardless of their content, and the labels of some `nodes`, keyed by ID.

Each output line is a JSON list of the change's index, a node ID, and "RESTART", "RELOAD", "NONE" or "ERROR". An empty
node ID stands for all nodes, even unlisted ones. Lines are flushed, so that they survive if the process is killed.
"""

import importlib
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from souverix.manifest.archive import ReleaseFiles, read_archive
from souverix.manifest.declaration import merge_templates, split_configuration
from souverix.templates.language import render_templates
from souverix.templates.rendering import build_context, may_depend_on_node
from souverix.templates.sandbox import confine


def _predict_actions(release: ReleaseFiles, change: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yields node IDs with their actions. Raises ValueError, before the first result, if a template is not allowed."""
    manifest = release.manifest
    (old_templates, old_values), (new_templates, new_values) = (
        (merge_templates(release.templates, templates, manifest.policy_files or None), values)
        for templates, values in map(split_configuration, (change["old"], change["new"]))
    )
    texts = (*old_templates.values(), *new_templates.values())
    nodes = change["nodes"] if any(map(may_depend_on_node, texts)) else {"": {}}
    for node, labels in nodes.items():
        old_inputs = _render(old_templates, build_context(old_values, labels))
        new_inputs = _render(new_templates, build_context(new_values, labels))
        if new_inputs is None or old_templates.keys() != set(change["paths"]):
            yield node, "ERROR"
        elif new_inputs == old_inputs and not change["rewrites_files"]:
            yield node, "NONE"
        else:
            yield node, "RELOAD" if manifest.reload else "RESTART"


def _render(templates: dict[str, str], context: dict[str, Any]) -> tuple[dict[str, str], str] | None:
    """Returns the component's inputs, which are its files and the digest of its unread values, or None on an error."""
    result = render_templates(templates, context)
    return None if "error" in result else (dict(zip(templates, result["texts"], strict=True)), result["unread_values"])


def main() -> None:
    """Handles the changes on standard input."""
    for module in ("bz2", "gzip"):  # `tarfile` imports these lazily, which a confined process cannot do.
        importlib.import_module(module)
    with Path(sys.argv[1]).open("rb") as archive:
        confine()
        release = read_archive(archive) or ReleaseFiles()
    for index, change in enumerate(json.load(sys.stdin)):
        try:
            for node, action in _predict_actions(release, change):
                _write_result(index, node, action)
        except ValueError:
            _write_result(index, "", "ERROR")


def _write_result(index: int, node: str, action: str) -> None:
    sys.stdout.write(f"{json.dumps([index, node, action])}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
