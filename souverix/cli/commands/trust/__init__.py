"""Commands about certificates, roles, enrollment and attestation."""
