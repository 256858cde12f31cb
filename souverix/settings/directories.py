"""Compares the directories that settings name."""

from __future__ import annotations

import os
from pathlib import Path


def overlaps(one: Path | str, other: Path | str) -> bool:
    """Whether one of two paths is the other, or lies in it, once links are followed."""
    both = os.path.realpath(one), os.path.realpath(other)
    return os.path.commonpath(both) in both
