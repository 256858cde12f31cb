"""Certificate revocation: revocation targets, the index of active revocations, and callers with revoked
certificates.
"""
