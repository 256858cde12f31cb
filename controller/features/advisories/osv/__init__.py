"""Reads advisories in the OSV format, and decides whether one affects a component. No module here does I/O."""
