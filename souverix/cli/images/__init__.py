"""Reads container images, their signatures and attestations from registries and OCI layouts."""
