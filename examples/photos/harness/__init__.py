"""Starts the example's servers, plays its story, and checks the results."""
