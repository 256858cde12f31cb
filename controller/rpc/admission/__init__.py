"""Admission rules that apply to every client write, regardless of the API method."""
