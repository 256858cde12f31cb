"""Suppresses vulnerability findings based on exemptions and on VEX documents from trusted signers."""
