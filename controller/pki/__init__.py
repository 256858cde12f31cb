"""Storage, issuance and renewal of a controller's certificates and signing keys."""
