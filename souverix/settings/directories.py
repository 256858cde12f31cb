"""Checks configured directories for overlap."""

import os
from pathlib import Path


def overlaps(first_path: Path | str, second_path: Path | str) -> bool:
    """Returns whether two paths are equal or one contains the other, after resolving symlinks."""
    real_paths = os.path.realpath(first_path), os.path.realpath(second_path)
    return os.path.commonpath(real_paths) in real_paths
