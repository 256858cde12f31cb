"""Entry points that patch a bug into a real program, to prove that a chaos run detects it."""
