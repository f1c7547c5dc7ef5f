# Programs of `make deploy-check`. make installs them in .venv/deploy, if it finds micromamba, mamba or conda.
channels:
  - conda-forge
  - nodefaults
dependencies:
  - actionlint=1.7.12
  - docker-compose=5.5.1   # only reads the file, and needs no engine
  - etcd=3.4.16            # of the control plane (control_plane.py)
  - kubernetes-client=1.34.3
  - kubernetes-helm=4.2.0
  - kubernetes-server=1.34.3
  - nginx=1.31.1           # a proxy that resets streams
  - shellcheck=0.11.0
