"""Deterministic simulation of controller fleets: the real core, with seeded random networks, clocks and crashes.

`campaign` runs many fleets for a few seconds each, and `year` runs one zone for a year.
"""
