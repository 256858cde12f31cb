"""The agent's link to its controller: enrollment, dialling, authentication and replay."""
