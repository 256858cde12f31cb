"""Configuration files rendered from templates. Imported only for components that have templates or a manifest."""
