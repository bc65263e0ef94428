# Clients of `make soak SUITE=dynamodb`. src/docs/guide/dynamodb.md names their versions.
channels: [conda-forge]
dependencies:
  - awscli=2.36.47
  - minio-client=2025.08.13
  - opentofu=1.11.5
  - terraform-provider-aws=6.46.0
  - vault=2.0.1
