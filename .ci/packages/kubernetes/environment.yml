# The programs of `make soak SUITE=manifests`.
channels: [conda-forge]
dependencies:
  - docker-compose
  - etcd
  - kubernetes-client=1.34
  - kubernetes-server=1.34
