# The etcd of `make measurements`. make installs it in .venv/etcd, if it finds micromamba, mamba or conda.
channels:
  - conda-forge
  - nodefaults
dependencies:
  - etcd=3.4.16
