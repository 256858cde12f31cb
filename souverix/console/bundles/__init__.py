"""Exports, downloads, uploads, reviews and imports bundles."""
