"""Builds the packages that are installed on hosts: `make packages`."""
