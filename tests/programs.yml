# Programs that the tests run. make installs them in .venv/programs, if it finds micromamba, mamba or conda.
# The format is that of `conda env create`.
channels:
  - conda-forge
  - nodefaults
dependencies:
  - buf=1.66.0          # format and lint of the API
  - jq=1.8.2            # reads the history in a folder, as its page shows
  - minio-server=2025.01.20.14.49.07   # an S3 server that answers otherwise than SeaweedFS
  - postgresql=18.6     # for tests, beside the system's
  - redis-server=8.8.0  # for the examples of workers
  - seaweedfs=4.18      # an S3 server, for tests of the handler `s3`
