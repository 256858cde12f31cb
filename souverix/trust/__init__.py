"""Shared security primitives: identities, keys, certificates, tokens, TLS channels and signed messages.

Only `channels` imports gRPC. Chain and token verification take the time as an argument instead of reading the clock.

Each certificate belongs to one domain and is valid only in that domain's subtree. See docs/security/certificates.md.
"""
