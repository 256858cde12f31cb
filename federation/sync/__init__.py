"""The sync protocol between controllers: sessions, flow control, fork repair and bundles."""
