"""A Django site with thumbnails, and with two kinds of history."""
