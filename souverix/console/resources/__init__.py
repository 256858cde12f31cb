"""Generic list pages, detail pages and forms, generated from souverixctl's resource declarations."""
