# The oldest PostgreSQL that is supported. `make long` installs it in .venv/oldest-postgres, apart from programs.yml,
# because one environment cannot have two versions.
channels:
  - conda-forge
  - nodefaults
dependencies:
  - postgresql=13.23
