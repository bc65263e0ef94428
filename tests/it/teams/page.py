"""Runs "Share a cluster" as typed, with mocks of kubectl and GitHub, and checks what each team can then do.

Only the URLs of the cluster and of GitHub's issuer differ from the page.
"""

import json
import os
import pathlib
import re
import subprocess
import sys

from issuer import IssuerServer, SigningKey, key_set

from cluster import PROGRAM, ROOT, Cluster, Key, policy, refused, response_of, statement

JOB_HEADING = "\n## A CI job\n"
# The job runs on another machine, which has its own checkout and none of the earlier variables.
RUNNER = """
```sh
unset ${!AWS_ACCESS*} ${!AWS_SECRET*} AWS_ENDPOINT_URL AWS_CA_BUNDLE AWS_DEFAULT_REGION
mkdir checkout checkout/public && cp certs/ca.crt checkout/quorate-ca.crt && cd checkout
echo hello > public/index.html
```
"""


def mock_github(mock):
    """Returns the variables of a job with the permission `id-token: write`."""
    key = SigningKey("github", "RS256")
    token = key.sign({"iss": mock.url, "aud": "quorate", "sub": "repo:acme/shop:ref:refs/heads/main"})
    cluster.secrets.add(token)
    mock.responses["/.well-known/jwks"] = (200, {}, key_set(key))
    mock.responses["/token?api-version=2.0&audience=quorate"] = (200, {}, json.dumps({"value": token}))
    return {
        "ACTIONS_ID_TOKEN_REQUEST_URL": f"{mock.url}/token?api-version=2.0",
        "ACTIONS_ID_TOKEN_REQUEST_TOKEN": "request-token",
        "CURL_CA_BUNDLE": mock.ca,
        "RUNNER_TEMP": str(cluster.directory),
    }


def install_commands():
    """Returns a directory with the commands of the page."""
    directory = cluster.directory / "bin"
    directory.mkdir()
    (directory / "quorate").symlink_to(PROGRAM)
    for name, arguments in ("aws", "-m awscli"), ("kubectl", f"-B '{ROOT}/tests/it/teams/kubectl.py'"):
        (directory / name).write_text(f"#!/bin/sh\nexec '{sys.executable}' {arguments} \"$@\"\n")
        (directory / name).chmod(0o755)
    return directory


def type_page(mock):
    page = (ROOT / "src/docs/operate/share-a-cluster.md").read_text()
    assert JOB_HEADING in page
    page = page.replace(JOB_HEADING, RUNNER).replace("https://s3.example.com:7490", cluster.url("s3"))
    page = page.replace("https://token.actions.githubusercontent.com", mock.url)
    hosts = re.findall(r"https?://([^\s/:]+)", "".join(re.findall(r"```.*?```", page, re.DOTALL)))
    assert set(hosts) == {"127.0.0.1", *cluster.hosts}, f"a command would contact another host: {hosts}"
    pathlib.Path("page.txt").write_text(page)
    environment = os.environ | mock_github(mock)
    environment["PATH"] = f"{install_commands()}:{os.environ['PATH']}"
    environment["MOCK_KUBERNETES_ISSUER"] = f"{mock.url}/kubernetes"
    command = [sys.executable, "-B", ROOT / "tests/it/pages.py", "page.txt"]
    output = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert output == f"{page.count('\n$ ')} commands match\n", output


def team(name):
    key = json.loads(pathlib.Path(f"{name}.json").read_text())
    cluster.secrets.add(key["secret_key"])
    return cluster.client("s3", Key(key["access_key"], key["secret_key"]))


with Cluster(network=173, tls="node") as cluster:
    mock = IssuerServer(cluster)
    # The page relies on the system's roots for GitHub.
    cluster.environment["SSL_CERT_FILE"] = mock.ca
    cluster.create()
    type_page(mock)
    assert mock.requests == ["/token?api-version=2.0&audience=quorate", "/.well-known/jwks"], mock.requests

    data, web = team("data"), team("web")
    assert web.get_object(Bucket="web-site", Key="index.html")["Body"].read() == b"hello\n"
    for key in "exports/report", "raw/events":
        data.put_object(Bucket="data-lake", Key=key, Body=b"content")
    assert web.get_object(Bucket="data-lake", Key="exports/report")["Body"].read() == b"content"
    refused("AccessDenied", web.get_object, Bucket="data-lake", Key="raw/events")
    refused("AccessDenied", web.put_object, Bucket="data-lake", Key="exports/report")
    refused("AccessDenied", web.create_bucket, Bucket="data-other")
    refused("AccessDenied", data.list_objects_v2, Bucket="web-site")

    public = policy(statement("Allow", "s3:GetObject", "web-site/*", Principal="*"))
    response = response_of(web.put_bucket_policy, Bucket="web-site", Policy=public)
    assert "public_access" in response.get("Error", {}).get("Message", ""), response
    assert "aws:SecureTransport" in data.get_bucket_policy(Bucket="data-lake")["Policy"]
    quotas = cluster.run("quota list")
    assert "bucket:data-*" in quotas and "bucket:web-*" in quotas, quotas
    cluster.access_log(0, principal="client etl", subject="system:serviceaccount:data:etl")
    cluster.access_log(0, principal="client web-deploy", subject="repo:acme/shop:ref:refs/heads/main")
