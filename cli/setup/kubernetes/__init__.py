"""Implements `garbagetruck init --kubernetes`, which generates the deployment files for one Helm release."""
