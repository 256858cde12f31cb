"""What a controller sends to receivers outside the federation: webhooks and audit entries. Only the master sends."""
