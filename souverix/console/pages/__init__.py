"""One module for each page, or for a part that several pages share."""
