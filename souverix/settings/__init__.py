"""Declares, reads and checks settings and options. All programs use it."""
