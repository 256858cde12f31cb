"""The agent's link to its controller: enrollment, connection setup, authentication and report replay."""
