"""The list, the page and the forms of each kind of resource, from its declaration in souverixctl."""
