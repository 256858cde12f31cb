"""Commands for certificates, RBAC, enrollment and attestation."""
