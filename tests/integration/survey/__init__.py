"""Surveys of real databases."""
