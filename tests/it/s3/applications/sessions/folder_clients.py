"""Clients work with a session in one folder of a bucket that demands TLS, and are refused outside it or without TLS."""

import json
import os
import pathlib
import re
import sys

import boto3

from cluster import BUCKET, INSTALLED, PLAIN_ENDPOINT, SCRIPTS, TLS_ENDPOINT, expect_success, main, role_arn, run

FOLDER = f"{BUCKET}/raw"
DENIAL = re.compile("AccessDenied|ACCESS_DENIED|Access Denied|Forbidden|PermissionError|Insufficient permissions")
PYTHON = f"{sys.executable} {SCRIPTS}/python_clients.py"
# An alias in the environment is the only way to give `mc` a session token. Only its JSON has the codes of errors.
MC = 'MC_HOST_q="${AWS_ENDPOINT_URL%%://*}://$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY:$AWS_SESSION_TOKEN@'
MC += '${AWS_ENDPOINT_URL#*://}" mc --json'

# The statements are those of the module terraform-aws-modules/s3-bucket. No setting skips the calls to STS.
BUCKET_POLICY = """
terraform {
  required_providers {
    aws = { source = "registry.terraform.io/hashicorp/aws" }
  }
}

locals {
  conditions = [{ Bool = { "aws:SecureTransport" = "false" } }, { NumericLessThan = { "s3:TlsVersion" = "1.2" } }]
}

resource "aws_s3_bucket_policy" "tls" {
  bucket = "lake"
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [for condition in local.conditions : {
      Effect    = "Deny"
      Principal = "*"
      Action    = "s3:*"
      Resource  = ["arn:aws:s3:::lake", "arn:aws:s3:::lake/*"]
      Condition = condition
    }]
  })
}
"""
STATEMENTS = [
    {"Action": "s3:*", "Resource": f"arn:aws:s3:::{FOLDER}/*"},
    {"Action": "s3:GetBucketLocation", "Resource": f"arn:aws:s3:::{BUCKET}"},
    {
        "Action": "s3:ListBucket",
        "Resource": f"arn:aws:s3:::{BUCKET}",
        "Condition": {"StringLike": {"s3:prefix": "raw/*"}},
    },
]
SESSION_POLICY = json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow"} | rest for rest in STATEMENTS]})
BACKEND = f"""
terraform {{
  backend "s3" {{
    bucket       = "lake"
    use_lockfile = true
    assume_role = {{
      role_arn = "{role_arn("ci")}"
      policy   = jsonencode({SESSION_POLICY})
    }}
  }}
}}

resource "terraform_data" "marker" {{}}
"""

# Shell commands that use the folder `$1`. These two get a key for the whole bucket, and narrow it with `AssumeRole`.
ASSUMING_CLIENTS = [
    f"{PYTHON} use_minio $1",
    'cd backend; tofu init -reconfigure -backend-config="key=${1#*/}/tofu.tfstate"; tofu apply -auto-approve',
]
# These get a session of a principal that has only the folder.
SESSION_CLIENTS = [
    f"{MC} cp main.tf q/$1/mc/file; {MC} ls q/$1/mc/ | grep file; {MC} cat q/$1/mc/file | cmp - main.tf",
    f"{PYTHON} use_s3fs $1",
    f"{PYTHON} use_pyiceberg $1",
]
# Commands that are given the granted folder itself, and the spellings of it with which they work. With any other, they
# ask for the object or the prefix `raw`, which is outside the grant.
SPELLINGS = {
    f"{MC} ls q/$1": ["raw/"],
    f"{MC} cp --recursive q/$1 copy/": ["raw/"],
    f"{MC} mirror --overwrite q/$1 mirror": ["raw/"],
    f"{PYTHON} s3fs_ls $1": ["raw", "raw/"],
    f"{PYTHON} s3fs_find $1": ["raw", "raw/"],
    f"{PYTHON} s3fs_info $1": ["raw", "raw/"],
    f"{PYTHON} pyarrow_dataset $1": [],
}


def run_line(line, path, credentials, endpoint=TLS_ENDPOINT):
    return run("sh", "-ec", line, "sh", path, AWS_ENDPOINT_URL=endpoint, **credentials)


def expect_denial(result):
    assert result.returncode != 0 and DENIAL.search(result.stdout), f"{result.args} was not denied:\n{result.stdout}"


def working_spellings(line, session):
    # A folder inside the grant shows that the command itself is right.
    expect_success(run_line(line, f"{FOLDER}/mc", session))
    return [name for name in ("raw", "raw/") if run_line(line, f"{BUCKET}/{name}", session).returncode == 0]


def demand_tls(cluster):
    pathlib.Path("main.tf").write_text(BUCKET_POLICY)
    # The last plan shows that the policy is returned as it was stored.
    line = f"tofu init -plugin-dir={INSTALLED}/plugins; tofu apply -auto-approve; tofu plan -detailed-exitcode"
    expect_success(run_line(line, BUCKET, cluster.admin_key))


def start_session(key):
    sts = boto3.client("sts", endpoint_url=TLS_ENDPOINT, **{name.lower(): value for name, value in key.items()})
    session = sts.assume_role(RoleArn=role_arn("etl"), RoleSessionName="test")["Credentials"]
    fields = {"ACCESS_KEY_ID": "AccessKeyId", "SECRET_ACCESS_KEY": "SecretAccessKey", "SESSION_TOKEN": "SessionToken"}
    return {f"AWS_{name}": session[field] for name, field in fields.items()}


def test(cluster):
    os.environ.update(TF_CLI_ARGS="-no-color", SESSION_POLICY=SESSION_POLICY)
    demand_tls(cluster)
    os.mkdir("backend")
    pathlib.Path("backend/main.tf").write_text(BACKEND)
    key = cluster.new_key("ci", f"bucket:{BUCKET}")
    session = start_session(cluster.new_key("etl", f"bucket:{FOLDER}/*"))
    for lines, credentials in ((ASSUMING_CLIENTS, key), (SESSION_CLIENTS, session)):
        for line in lines:
            expect_denial(run_line(line, f"{FOLDER}-private", credentials))
            expect_denial(run_line(line, FOLDER, credentials, PLAIN_ENDPOINT))
            expect_success(run_line(line, FOLDER, credentials))

    found = {line: working_spellings(line, session) for line in SPELLINGS}
    changed = {line: names for line, names in found.items() if names != SPELLINGS[line]}
    assert not changed, f"these commands now work with other spellings: {changed}"


main(test)
