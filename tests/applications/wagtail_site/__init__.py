"""A Wagtail site with images, documents, and pages that have a file of their own."""
