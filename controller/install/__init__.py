"""Puts a new controller on its host: the commands `dev`, `init`, `join` and `issue-user`."""
