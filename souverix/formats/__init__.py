"""The files that controllers and the command line exchange: bundles and backups."""
