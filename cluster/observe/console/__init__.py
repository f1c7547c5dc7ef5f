"""The web console: pages and actions for operators, rendered on the server from the API's responses."""
