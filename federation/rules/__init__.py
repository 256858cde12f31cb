"""Which events count: authority, keys and validity."""
