"""Authentication and RBAC: client identities, roles, role bindings and per-method access rules.

Authorization depends only on the replicated state and the request. It performs no I/O and does not read the clock.
"""
