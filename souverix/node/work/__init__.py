"""What an agent does: it carries out commands, applies the desired state, and reports."""
