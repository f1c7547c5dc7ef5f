# Oracle's MySQL. `make long` installs it in .venv/mysql; `make test` runs the same tests on the system's MariaDB.
channels:
  - conda-forge
  - nodefaults
dependencies:
  - mysql-server=9.6.0
