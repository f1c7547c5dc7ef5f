"""Holders that stop renewing."""
