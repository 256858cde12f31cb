"""Forms. Each one is a command of souverixctl, which runs with the rights of the person who sends it."""
