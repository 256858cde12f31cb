"""Transfers blobs, SBOMs and payloads between controllers."""
