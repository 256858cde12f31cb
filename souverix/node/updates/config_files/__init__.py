"""Configuration files from templates (decision 150). Only a component with templates or a manifest imports this."""
