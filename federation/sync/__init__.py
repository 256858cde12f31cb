"""How two controllers exchange events: sessions, flow control and bundles."""
