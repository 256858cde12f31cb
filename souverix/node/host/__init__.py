"""Host inspection and secure file erasure."""
