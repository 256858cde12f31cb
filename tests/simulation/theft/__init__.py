"""The `theft` scenario: a thief keeps a controller's disk, and acts before and after its revocation and replacement."""
