"""Conflicts between concurrent writes: listing and resolving them."""
