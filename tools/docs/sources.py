"""The sources of the generated reference: the shipped code, and the explanations in docs/reference/."""

import ast
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"


def modules(*folders: str, containing: str) -> Iterator[tuple[Path, ast.Module]]:
    """Yields the modules in some folders or files of the repository, with their syntax trees.

    Only those whose text has a match of the pattern `containing` are parsed, because all would take seconds.
    """
    for folder in folders:
        for path in sorted(ROOT.glob(folder if folder.endswith(".py") else f"{folder}/**/*.py")):
            if re.search(containing, text := path.read_text()):
                yield path, ast.parse(text)


def explanations(name: str) -> dict[str, Any]:
    """Returns the content of a TOML file in docs/reference/."""
    return tomllib.loads((DOCS / "reference" / name).read_text())
