"""Writes the files of a simulated host."""

from pathlib import Path


def write_host_file(root: Path, path: str, content: str) -> None:
    file = root / path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(content)
