"""Implements `garbagetruck init`, which generates a folder of deployment files for machines or for a Helm release."""
