"""Content that is stored outside the event log: blob chunks, their owners, and the feed that replicates them."""
