"""What all programs need to join a federation: the token, the enrollment listener, and the start of a service."""
