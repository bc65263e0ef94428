# The programs that tests/it/s3/applications/sessions runs with sessions and folder grants.
channels: [conda-forge]
dependencies:
  - etcd
  - kubernetes-server=1.34
  - minio-client=2025.08.13
  - opentofu=1.11.5
  - terraform-provider-aws=6.46.0
