"""The controller's event log: its interface, adapters for etcd and SQLite, leader election, and the archive."""
