"""Puts a new controller on its host: the commands `init`, `join` and `issue-user`."""
