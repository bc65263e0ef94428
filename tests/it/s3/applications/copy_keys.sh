# s5cmd and OpenTofu write a space in the source of a copy as `+`. Run with `sh -ex`.
# shellcheck shell=sh

export S3_ENDPOINT_URL="$AWS_ENDPOINT_URL"

# Checks that the objects under a prefix have their own names as their contents: expect PREFIX
expect() {
    s5cmd cp "s3://files/$1/*" "$1/"
    diff -r originals "$1"
}

mkdir originals
for name in 'annual report.txt' 'plan b.txt' 'plan+b.txt' 'c++ + 100%.txt'; do
    printf %s "$name" >"originals/$name"
done
s5cmd mb s3://files
s5cmd cp 'originals/*' s3://files/source/

s5cmd cp 's3://files/source/*' s3://files/copied/
expect copied
s5cmd mv 's3://files/copied/*' s3://files/moved/
expect moved
s5cmd ls 's3://files/copied/*' 2>&1 | grep 'no object found'

cat >main.tf <<'END'
terraform {
  required_providers {
    aws = { source = "registry.terraform.io/hashicorp/aws" }
  }
}

# The provider would otherwise ask STS.
provider "aws" {
  skip_credentials_validation = true
  skip_requesting_account_id  = true
}

resource "aws_s3_object_copy" "copy" {
  for_each = fileset("originals", "*")
  source   = "files/source/${each.key}"
  bucket   = "files"
  key      = "applied/${each.key}"
}
END
tofu init -plugin-dir "${S3_CLIENTS:?}/plugins"
tofu apply -auto-approve -no-color
expect applied
