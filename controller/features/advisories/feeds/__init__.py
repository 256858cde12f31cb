"""Imports and stores advisory feeds, and distributes them to child controllers."""
