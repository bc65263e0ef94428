# Clients of `make soak SUITE=s3`. src/docs/guide/s3-clients.md names their versions.
channels: [conda-forge]
dependencies:
  - duckdb-cli=1.5.1
  - duckdb-extension-httpfs=1.5.1
  - minio-client=2025.08.13
  - opentofu=1.11.5
  - rclone=1.73.3
  - restic=0.18.1
  - s5cmd=2.3.0
  - terraform-provider-aws=6.46.0
