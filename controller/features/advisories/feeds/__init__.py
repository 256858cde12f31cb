"""Feeds: how advisories are imported, stored, and passed down the tree (decision 166)."""
