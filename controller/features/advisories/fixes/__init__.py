"""Acts on vulnerability findings: raises attention items, annotates plans and enforces severity limits."""
