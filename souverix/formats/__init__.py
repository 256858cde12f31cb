"""File formats shared by the Souverix binaries: bundles, backups, data directories and container images."""
