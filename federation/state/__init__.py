"""The merged state of all valid events."""
