"""Who may call: role bindings, revocations, certificates and trust anchors."""
