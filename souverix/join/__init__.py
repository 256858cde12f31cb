"""Shared code for joining a federation: join tokens, the enrollment client, and starting the systemd service."""
