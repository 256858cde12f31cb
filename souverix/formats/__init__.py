"""The files that programs exchange: bundles, backups, container images and their signatures."""
