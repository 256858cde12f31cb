"""Replica configuration: sections, file format and validation."""
