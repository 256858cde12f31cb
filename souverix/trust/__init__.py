"""What all programs share to trust each other: identities, keys, certificates, tokens, TLS channels, signed messages.

Only `channels` imports gRPC. The package has no clock: times are arguments.

Each certificate names one domain, and is valid only in that domain's subtree: see docs/security/certificates.md.
"""
