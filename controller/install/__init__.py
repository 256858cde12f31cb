"""Controller installation commands: `dev`, `init`, `join`, `restore` and `issue-user`."""
