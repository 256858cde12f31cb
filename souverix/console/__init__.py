"""The web console. It uses only the public API, with the permissions of the signed-in user."""
