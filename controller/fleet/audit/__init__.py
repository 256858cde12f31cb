"""Builds the content of audit entries: the verb, the resource name and the changed values."""
