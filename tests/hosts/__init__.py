"""The client within real host programs. `make deploy-check PYTEST=tests/hosts` runs these tests."""
