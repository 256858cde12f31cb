"""Writes real scripts with their declarations."""

from pathlib import Path
from typing import Any

import tomlkit


def write_script(directory: Path, name: str, commands: str = "", **declaration: Any) -> Path:
    """Writes a shell script and its declaration with modes that a node accepts, and returns the script's path."""
    directory.mkdir(mode=0o755, parents=True, exist_ok=True)
    program, file = directory / name, directory / f"{name}.toml"
    program.write_text(f"#!/bin/sh\n{commands}\n")
    program.chmod(0o755)
    file.write_text(tomlkit.dumps({"description": f"Tests {name}.", **declaration}))
    file.chmod(0o644)
    return program
