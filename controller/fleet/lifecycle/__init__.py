"""The node lifecycle: its stages and allowed transitions. Permissions are checked in `controller/auth`."""
