"""The rules that determine which events are valid: authority, signing keys and revocations."""
